"""Rehearsals of exported clusters behind NAT: their routes, speed and outages are those of the original. Needs root."""

import json
import os
import pathlib
import re
import shlex
import tomllib
from typing import Any

import pytest
from conftest import BIN
from playwright.sync_api import Browser
from test_rehearsal import REAL_TIME
from test_reports import loadtest, shown

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
OPEN, KEEPS_PORTS, STRICT = "nat = false", "nat = true, keeps_ports = true", "nat = true"
# Near 100 Mbit/s, a gateway relays a single block in some runs and not in others.
UPLINKS = {"shop": 60, "paris": 40, "lyon": 40, "nantes": 40}
# Slow start costs some calls of 64 KiB a round trip more, so a median needs more calls than by default.
CALLS = "--calls=60"
HOMES = ("paris", "lyon", "nantes")


def topology(gateway: str, lyon: str, nantes: str) -> str:
    """Paris has an open port, and the application has a gateway of its own."""
    hosts = [("app", "shop", '"gateway"', gateway), ("paris", "paris", '"storage", "gateway"', OPEN)]
    hosts += [("lyon", "lyon", '"storage"', lyon), ("nantes", "nantes", '"storage"', nantes)]
    lines = [
        f'{{ name = "{name}", zone = "{zone}", roles = [{roles}], {router}, up_mbit = {UPLINKS[zone]}, down_mbit = 250 }},'
        for name, zone, roles, router in hosts
    ]
    return f"""
        name = "original"
        inside = {{ rtt_ms = 0.5 }}
        outside = {{ rtt_ms = 40 }}
        between = [{{ zones = ["shop", "paris"], rtt_ms = 30 }}, {{ zones = ["paris", "nantes"], rtt_ms = 50 }}]
        host = [{" ".join(lines)} {{ name = "client", zone = "shop", roles = ["client"] }}]
    """


def on_cluster(directory: pathlib.Path, text: str, script: str, code: int = 0) -> str:
    """Runs a script beside the first gateway of a topology, where `admin` is the CLI."""
    (directory / "original.toml").write_text(text)
    admin = f"{BIN}/hayloft --admin-url=http://10.213.0.1:3903 --admin-token-file=cluster/hayloft/admin_token"
    script = f'set -e; cd {shlex.quote(str(directory))}; admin() {{ {admin} "$@"; }}; {script}'
    files = [f"--dir={directory}/cluster", f"--html={directory}/script.html"]
    return loadtest("rehearse", directory / "original.toml", *files, "--exec", script, code=code, launcher=REAL_TIME)


def routes(file: pathlib.Path) -> dict[tuple[str, str], str]:
    return {(each["from"], each["to"]): each.get("via", each["kind"]) for each in tomllib.loads(file.read_text())["route"]}


def figures(report: Any) -> dict[str, float]:
    medians = {each["name"]: stats["p50_ms"] for each in report["operations"] for stats in each["stores"].values()}
    return medians | {each["name"]: each["payload"] / each["seconds"] / 1e6 for each in report["transfers"][:2]}


@pytest.mark.parametrize(
    ("gateway", "homes", "to_homes", "between_homes"),
    [
        (OPEN, STRICT, "punched", "paris"),
        (KEEPS_PORTS, KEEPS_PORTS, "punched", "punched"),
        (STRICT, STRICT, "paris", "paris"),
    ],
    ids=["open", "keeps_ports", "strict"],
)
def test_a_rehearsal_matches_its_original(
    browser: Browser, tmp_path: pathlib.Path, gateway: str, homes: str, to_homes: str, between_homes: str
) -> None:
    punched = 2 * [to_homes, between_homes].count("punched")
    links = " ".join(f"--link={zone}={up}/250" for zone, up in UPLINKS.items())
    script = f"""
        until [ "$(admin --json status | grep -c '"punched": true')" = {punched} ]; do sleep 1; done
        sleep 10; admin layout export {links} >exported.toml; admin status >status
        {BIN}/hayloft-loadtest measure {CALLS} --seconds=1 --html=original.html
    """
    on_cluster(tmp_path, topology(gateway, homes, homes), script)
    expected = {(name, "paris"): "direct" for name in ("app", "lyon", "nantes")}
    for one, other in (("lyon", "nantes"), ("nantes", "lyon")):
        expected |= {("app", one): to_homes, ("paris", one): "reversed", (one, other): between_homes}
    assert routes(tmp_path / "exported.toml") == expected

    loadtest("rehearse", tmp_path / "exported.toml", CALLS, "--html", tmp_path / "rehearsal.html", launcher=REAL_TIME)
    original, rehearsal = (json.loads((tmp_path / f"{name}.json").read_text()) for name in ("original", "rehearsal"))
    print(loadtest("compare", tmp_path / "original.json", tmp_path / "rehearsal.json", "--html", tmp_path / "both.html"))
    # The status assumes that direct connections break, as the last outage of each site does.
    served = {outage["site"]: outage["served"] / outage["requests"] for outage in rehearsal["outages"]}
    critical = re.findall(r"S3 stops while (\w+) is down", (tmp_path / "status").read_text())
    assert critical == ["paris"] and served == {site: float(site not in critical) for site in HOMES}
    assert figures(rehearsal) == pytest.approx(figures(original), rel=0.2)

    sent = {each["name"]: each["stores"]["hayloft"]["bytes_between_sites"] for each in rehearsal["operations"]}
    assert sent["PutObject 1 MiB"] > 3 << 20 and sent["GetObject 1 MiB"] > 1e6 and sent["HeadObject"] < 20_000
    assert rehearsal["idle"]["bytes_per_second"] > 0 and "kB between sites" in shown(browser, tmp_path / "rehearsal.html")
    comparison = shown(browser, tmp_path / "both.html")
    assert re.match(r"Comparison\s+How the runs differ\s+condition.*\s+network\s+real\s+emulated", comparison)


def test_a_route_takes_the_bridge_of_the_file_and_not_the_nearest(tmp_path: pathlib.Path) -> None:
    route = 'route = [{ from = "app", to = "lyon", kind = "bridged", via = "nantes" }]'
    on_cluster(tmp_path, topology(STRICT, STRICT, OPEN) + route, "admin layout export >exported.toml")
    assert routes(tmp_path / "exported.toml")["app", "lyon"] == "nantes"


def test_a_rehearsal_with_other_routes_fails_and_names_them(tmp_path: pathlib.Path) -> None:
    route = 'route = [{ from = "paris", to = "lyon", kind = "bridged", via = "nantes" }]'
    text = on_cluster(tmp_path, topology(STRICT, STRICT, OPEN) + route, "touch ran", code=1)
    assert "paris to lyon is reversed, not bridged by nantes" in text and not (tmp_path / "ran").exists()
