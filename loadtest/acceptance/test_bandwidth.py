"""`hayloft bandwidth` on running machines in two zones: limits slow transfers, and status and the console show them."""

import datetime
import os
import pathlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from conftest import wait_for
from console_browser import check_page, opened, signed_in
from machines import Machine, Result, hayloft, parsed
from metrics import scrape
from playwright.sync_api import Browser, expect

Homes = tuple[Machine, Machine]
LIMIT = 500_000


def join(paris: Machine, machine: Machine) -> None:
    parsed(hayloft("join", paris.invite(machine.name), *machine.options(), "--json"))
    # Local sockets are not limited, and all machines are on this host.
    machine.disable_local_socket()
    machine.start()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Homes]:
    """Paris has a gateway, and lyon only a storage node. Every write needs both."""
    directory = tmp_path_factory.mktemp("bandwidth")
    paris, lyon = Machine(directory / "paris"), Machine(directory / "lyon")
    try:
        paris.init()
        join(paris, lyon)
        wait_for(lambda: paris.nodes_up() == 2)
        paris.ctl("layout", "apply", "--copies", 2)
        paris.ctl("layout", "wait", "--timeout", "2m")
        yield paris, lyon
    finally:
        paris.stop()
        lyon.stop()


@pytest.fixture
def homes(running: Homes) -> Iterator[Homes]:
    yield running
    for machine in running:
        parsed(bandwidth(machine, "--clear", "--json"))


def bandwidth(machine: Machine, *words: str) -> Result:
    return hayloft("bandwidth", "--prefix", machine.dir, *words)


def site(paris: Machine, zone: str) -> Any:
    return next(site for site in paris.ctl("status")["bandwidth"] if site["zone"] == zone)


@pytest.mark.parametrize(("zone", "direction"), [("paris", "upload"), ("lyon", "download")])
def test_a_limit_slows_a_backup_and_status_shows_it(homes: Homes, zone: str, direction: str) -> None:
    paris, _ = homes
    (machine,) = (machine for machine in homes if machine.name == zone)
    s3 = paris.s3(paris.ctl("key", "create", zone, "--allow-create-bucket"))
    s3.create_bucket(Bucket=zone)
    daemons = parsed(bandwidth(machine, f"--{direction}", "4Mbit", "--json"))["daemons"]
    assert [(daemon["name"], daemon["isApplied"]) for daemon in daemons] == [(name, True) for name in machine.daemons]

    body, start = os.urandom(8 * LIMIT), time.monotonic()
    s3.put_object(Bucket=zone, Key="backup", Body=body)
    assert time.monotonic() - start > 6, "it takes 8 s at the limit"
    shown = site(paris, zone)
    assert shown[direction]["limitBytesPerSec"] == LIMIT
    assert LIMIT / 10 < shown[direction]["bytesPerSec"] < LIMIT * 1.5
    assert [(entry["name"], entry["isGateway"]) for entry in shown["machines"]] == [(zone, False)]
    assert "  4 Mbit/s" in paris.run("status", "--details").stdout
    assert s3.get_object(Bucket=zone, Key="backup")["Body"].read() == body
    wait_for(lambda: site(paris, zone)["catchUp"] == {"blocks": 0, "secs": 0, "isSyncing": False})

    parsed(bandwidth(machine, f"--{direction}", "off", "--json"))
    assert site(paris, zone)[direction]["limitBytesPerSec"] is None


def test_a_schedule_applies_by_local_time_and_survives_a_restart(homes: Homes) -> None:
    paris, lyon = homes

    def hours(start: int, end: int) -> str:
        now = datetime.datetime.now().astimezone()
        return "-".join(f"{now + datetime.timedelta(hours=offset):%H:%M}" for offset in (start, end))

    parsed(bandwidth(lyon, "--upload", "1Mbit", "--between", hours(4, 6), "--json"))
    assert site(paris, "lyon")["upload"]["limitBytesPerSec"] is None
    parsed(bandwidth(lyon, "--upload", "500KB/s", "--between", hours(-2, 2), "--json"))
    assert site(paris, "lyon")["upload"]["limitBytesPerSec"] == LIMIT

    lyon.stop()
    assert "storage: not running" in bandwidth(lyon).stdout
    wait_for(lambda: not site(paris, "lyon")["machines"][0]["isUp"])
    lyon.start()
    assert "of 4 Mbit/s" in bandwidth(lyon).stdout
    wait_for(lambda: paris.nodes_up() == 2)


def test_an_invalid_file_keeps_the_limits_and_is_reported(homes: Homes, browser: Browser) -> None:
    paris, lyon = homes
    file, metrics = lyon.dir / "etc/hayloft/bandwidth.toml", f"http://127.0.0.1:{lyon.metrics_port}"
    file.write_bytes(b'\xef\xbb\xbfupload = "4 Mbit/s"\r\n')
    wait_for(lambda: scrape(metrics).get("hayloft_bandwidth_limit_bytes_per_second") == LIMIT)
    # In one step, because an empty file is valid and has no limits.
    file.with_suffix(".draft").write_text('upload = "8M"\n')
    file.with_suffix(".draft").replace(file)
    wait_for(lambda: scrape(metrics)["hayloft_bandwidth_file_valid"] == 0)

    assert site(paris, "lyon")["upload"]["limitBytesPerSec"] == LIMIT
    assert "The bandwidth file of lyon is not valid" in paris.run("status", "--details").stdout
    reason = "bandwidth.toml:1: `8M` could mean bits or bytes"
    for result in (bandwidth(lyon), hayloft("storage", "--config", lyon.config("storage"), "--check")):
        assert result.returncode == 1 and reason in result.stderr, result.stderr
    assert lyon.log("storage").read_text().count(reason) == 1

    with signed_in(paris, browser, paris.admin_token) as context:
        context.add_init_script("localStorage.setItem('hayloft signed in', 'yes')")
        page = opened(paris, context, "")
        row = page.get_by_role("table", name="Bandwidth").get_by_role("row").filter(has_text="lyon")
        expect(row).to_contain_text("Limit 4 Mbit/s", timeout=60_000)
        expect(page.get_by_text("The bandwidth file of lyon is not valid")).to_be_visible()
        check_page(page)


def test_the_command_changes_only_a_machine_that_is_configured_here(homes: Homes, tmp_path: pathlib.Path) -> None:
    paris, _ = homes
    for result, reason in [
        (hayloft("bandwidth", "--prefix", tmp_path, "--upload", "4Mbit"), "add --config or --dir"),
        (bandwidth(paris, "--admin-url", paris.admin_url, "--upload", "4Mbit"), "set on each machine"),
        (bandwidth(paris, "--upload", "100kbit"), "below the lowest limit"),
        (bandwidth(paris, "--between", "8-17"), "needs --upload"),
    ]:
        assert result.returncode != 0 and reason in result.stderr, result.stderr
    assert not list(tmp_path.iterdir())
    assert site(paris, "paris")["upload"]["limitBytesPerSec"] is None


def test_a_key_rotation_does_not_outrun_a_slow_node(new: Callable[[str], Machine]) -> None:
    paris, lyon, nantes = map(new, ["paris", "lyon", "nantes"])
    paris.init()
    join(paris, lyon)
    join(paris, nantes)
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait", "--timeout", "2m")
    s3 = paris.s3(paris.ctl("key", "create", "laptop", "--allow-create-bucket"))
    s3.create_bucket(Bucket="notes")
    for number in range(300):
        s3.put_object(Bucket="notes", Key=str(number), Body=os.urandom(16_000))
    # Nodes are scanned in the order of their IDs, and the one that is being scanned cannot fall behind.
    ids = {node["role"]["zone"]: node["id"] for node in paris.ctl("status")["nodes"] if node["role"]}
    slow = max(lyon, nantes, key=lambda machine: ids[machine.name])
    parsed(bandwidth(slow, "--download", "2Mbit", "--json"))

    def has_rewritten_most() -> bool:
        status = paris.ctl("encryption")
        return status["state"] == "on" or (status.get("progress") or {}).get("done", 0) >= 290

    start = time.monotonic()
    paris.ctl("rotate", "--yes", "--no-wait", "--recovery-key-file", paris.recovery_key)
    wait_for(has_rewritten_most, 180)
    assert time.monotonic() - start > 12, "it takes 18 s at the limit"
