"""The load tester on a live store: its pages in a real browser, what it leaves behind, and its messages."""

import json
import pathlib
import re
import signal
import subprocess
import tomllib
from typing import Any

import pytest
from conftest import BIN, Cluster, wait_for
from console_browser import check_page
from machines import ENVIRONMENT, Word, hayloft
from playwright.sync_api import Browser
from ports import free_port

LABEL = "</script><img src=x> & é"


def loadtest(*words: Word, code: int = 0, launcher: tuple[Word, ...] = ()) -> str:
    command = [str(word) for word in (*launcher, BIN / "hayloft-loadtest", *words)]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=500)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def shown(browser: Browser, file: pathlib.Path) -> str:
    """The text of a page that has charts, loads nothing, and is accessible."""
    with browser.new_context() as context:
        page, requests = context.new_page(), []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(file.as_uri())
        assert requests == [file.as_uri()] and page.locator("img").count() == 0 and page.locator("svg").count() > 0
        assert json.loads(page.locator("script").text_content()) and not re.search(r"NaN|\binf\b|→", file.read_text())
        check_page(page, f"report-{file.stem}")
        return page.locator("main").inner_text()


def access(cluster: Cluster, **other: str) -> list[str]:
    options = {"endpoint": cluster.s3["endpoints"][0]} | {name: cluster.s3[name] for name in ("access_key", "secret_key")}
    return [f"--{name.replace('_', '-')}={value}" for name, value in (options | other).items()]


def leftovers(s3: Any, bucket: str) -> list[str]:
    listed = s3.list_object_versions(Bucket=bucket) | s3.list_multipart_uploads(Bucket=bucket)
    return [entry["Key"] for kind in ("Versions", "DeleteMarkers", "Uploads") for entry in listed.get(kind, [])]


def test_each_kind_of_result_has_a_page(
    cluster: Cluster, s3: Any, bucket: str, browser: Browser, tmp_path: pathlib.Path
) -> None:
    buckets, pages = s3.list_buckets()["Buckets"], [tmp_path / f"{name}.html" for name in ("live", "bench", "both", "ab")]
    loadtest("measure", *access(cluster), "--calls=3", "--seconds=3", "--label", LABEL, "--html", pages[0])
    small = ["--only=put/1KiB", "--concurrency=1,4", "--seconds=0.3", "--warm-up=0"]
    loadtest("bench", *access(cluster, bucket=bucket), *small, "--json", tmp_path / "bench.json")
    loadtest("wan-page", tmp_path / "bench.json", pages[1])
    assert "1.00)" in loadtest("compare", pages[0], tmp_path / "live.json", "--html", pages[2])
    url, key = cluster.s3["endpoints"][0], f"{cluster.s3['access_key']}:{cluster.s3['secret_key']}"
    both = [f"--a={url}", f"--b={url}", f"--a-key={key}", f"--b-key={key}", f"--bucket={bucket}"]
    loadtest("compare", *both, "--only=UploadPart", "--calls=3", "--rounds=0", "--html", pages[3])
    for page, expected in zip(pages, (LABEL, "put/1KiB/c4", LABEL, "Ratios to the first"), strict=True):
        assert expected in shown(browser, page)
        assert not any(secret in page.read_text() for secret in key.split(":"))
    assert s3.list_buckets()["Buckets"] == buckets and not leftovers(s3, bucket)
    assert "use `compare`" in loadtest("report", tmp_path / "live.json", tmp_path / "bench.json", code=1)


def test_a_chosen_load_is_searched_for_its_highest_rate(cluster: Cluster, browser: Browser, tmp_path: pathlib.Path) -> None:
    load = ["--objects=4", "--sizes=8KiB,256KiB", "--mix=range=2,hot=1", "--range-size=4KiB", "--rate=200", "--seconds=2"]
    loadtest("measure", *access(cluster), "--calls=1", *load, "--latency-bound=250ms", "--html", tmp_path / "search.html")
    report = json.loads((tmp_path / "search.json").read_text())
    (run,), (search,) = report["runs"], report["searches"]
    ranges, hot = run["operations"].pop("get-range"), run["operations"].pop("get-hot")
    assert not run["operations"] and 0 < hot["first_byte_p50_ms"] <= hot["p50_ms"]
    assert sum(second["bytes"] for second in run["series"]) == (ranges["calls"] << 12) + (hot["calls"] << 18)
    passed, failed = ([step["rate"] for step in search["steps"] if step["passed"] is result] for result in (True, False))
    assert max(passed) == search["highest_rate"] < min(failed) <= 1.1 * max(passed)
    page = shown(browser, tmp_path / "search.html")
    assert all(part in page for part in ("within 250 ms, but not", "67 % ranges of 4KiB", "sites are not known"))


def test_a_wrong_load_is_refused() -> None:
    for option in ("--mix=get", "--mix=get=0", "--mix=copy=1", "--sizes=0", "--range-size=1TB", "--latency-bound=250"):
        assert "invalid value" in loadtest("rehearse", option, code=2)
    assert "--workload mixed" in loadtest("wan", "--workload=backup", "--sizes=1MiB", code=1)


def test_the_export_has_a_route_to_every_node(cluster: Cluster) -> None:
    admin = [f"--admin-{name}={cluster.info['admin'][name]}" for name in ("url", "token")]

    def is_complete() -> bool:
        file = tomllib.loads(hayloft(*admin, "layout", "export").stdout)
        nodes = [host["name"] for host in file.get("host", []) if "storage" in host["roles"]]
        routes = {(route["from"], route["to"]): route["kind"] for route in file.get("route", [])}
        callers = [host["name"] for host in file.get("host", [])[:1]] + nodes
        return bool(nodes) and routes == {(a, b): "direct" for a in callers for b in nodes if a != b}

    wait_for(is_complete)


@pytest.mark.parametrize(("command", "how"), [("measure", signal.SIGHUP), ("bench", signal.SIGINT)])
def test_an_interrupted_run_leaves_only_the_users_data(
    cluster: Cluster, s3: Any, bucket: str, tmp_path: pathlib.Path, command: str, how: signal.Signals
) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object(Bucket=bucket, Key="hayloft-loadtest-mine")
    with subprocess.Popen(
        ["env", "--default-signal", BIN / "hayloft-loadtest", command, *access(cluster, bucket=bucket)], cwd=tmp_path
    ) as run:
        try:
            wait_for(lambda: len(leftovers(s3, bucket)) > 10)
        finally:
            run.send_signal(how)
        assert run.wait(120) == 1
    assert leftovers(s3, bucket) == ["hayloft-loadtest-mine"]


def test_mistakes_name_their_cause(cluster: Cluster, s3: Any, tmp_path: pathlib.Path) -> None:
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=lock)
    url, buckets = cluster.s3["endpoints"][0], s3.list_buckets()["Buckets"]
    for cause, mistake in {
        "secret key is wrong": {"secret_key": "hunter2"},
        "does not know the access key": {"access_key": "nobody"},
        "is unreachable": {"endpoint": f"http://127.0.0.1:{free_port()}"},
        "must begin with http": {"endpoint": url.removeprefix("http://")},
        "no user name": {"endpoint": url.replace("//", "//me:hunter2@")},
        "is an S3 port": {"endpoint": cluster.info["admin"]["url"]},
        "does not exist": {"bucket": "missing"},
        "locks new objects": {"bucket": "locked"},
        "cannot write": {"html": str(tmp_path / "missing/page.html")},
        "--time-limit": {"time_limit": "1s"},
    }.items():
        message = loadtest("measure", *access(cluster, json=str(tmp_path / "run.json"), **mistake), code=1)
        assert cause in message and "hunter2" not in message
    assert not (tmp_path / "run.json").exists(), "nothing was measured"
    assert s3.list_buckets()["Buckets"] == buckets and not leftovers(s3, "locked")
