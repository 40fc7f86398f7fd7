"""Writes that were given up are dated beforehand, and reported afterwards until the owner accepts that."""

import json
import os
import pathlib
import re
import shutil
import socket
import time
from datetime import datetime
from typing import Any

import machines
import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import wait_for
from console_browser import opened, signed_in
from machines import Machine, hayloft
from playwright.sync_api import Browser, expect
from shares import eventually
from test_machines import CAPACITY, add, settle
from test_recovery_points import NewMachine, photos, restart, wait_healthy
from test_restore import objects, put
from test_true_health import copy, shut_down

DATE = r"\d{4}-\d\d-\d\dT[\d:.]+Z"


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"DOWN_AFTER": "5s", "TOMBSTONE_SETTLE": "2s", "ANTI_ENTROPY_INTERVAL": "2s"}.items():
        monkeypatch.setitem(machines.ENVIRONMENT, f"HAYLOFT_WORKERS_{name}", value)


def three_homes(new: NewMachine) -> tuple[Machine, Machine, Machine]:
    paris = new("paris")
    paris.init(*CAPACITY)
    lyon, nantes = add(paris, new("lyon")), add(paris, new("nantes"))
    settle(paris, 3)
    return paris, lyon, nantes


def files(prefix: str, count: int, size: int = 100_000) -> dict[str, bytes]:
    return {f"{prefix}{number}": os.urandom(size) for number in range(count)}


def seconds(date: str) -> float:
    return datetime.fromisoformat(date).timestamp()


def complete_until(gateway: Machine, node: str) -> float:
    """By the preview of `meta trust`; 0 if it is unknown."""
    previews = json.loads(gateway.run("--json", "meta", "trust", node).stdout)["success"].values()
    return max((seconds(preview["completeUntil"]) for preview in previews if preview["completeUntil"]), default=0)


def stored(s3: Any) -> dict[str, bytes] | None:
    """`None` while S3 is down."""
    try:
        return objects(s3)
    except (BotoCoreError, ClientError):
        return None


def warnings(gateway: Machine, *kinds: str) -> list[dict[str, Any]]:
    details = gateway.ctl("status")["health"].get("warningDetails", [])
    return [warning for warning in details if warning["kind"] in kinds and not warning["isAccepted"]]


def check_loss_is_stated(gateway: Machine, date: str) -> str:
    """Returns the ID that accepts it."""
    sentence, status = f"Writes after {date} may be lost", gateway.run("status").stdout
    assert sentence in status.splitlines()[0] and "All data" not in status, status
    assert gateway.run("health", "--strict").returncode == 1
    verified = gateway.run("verify")
    assert verified.returncode == 1 and sentence in verified.stdout and "OK" not in verified.stdout, verified.stdout
    (warning,) = set(re.findall(r"hayloft accept (\w+)", verified.stdout))
    assert f"hayloft accept {warning}" in status
    return str(warning)


def test_a_survivor_that_was_full_states_its_loss_until_it_is_accepted(new: NewMachine, browser: Browser) -> None:
    paris, lyon, nantes = three_homes(new)
    s3 = photos(paris)
    kept, written = put(s3, files("kept", 3, 4_000_000)), time.time()
    wait_for(lambda: complete_until(paris, "paris") > written)
    assert hayloft("capacity", "10M", "--config", paris.config("storage")).returncode == 0
    wait_for(lambda: "READ-ONLY" in paris.run("status").stdout)
    put(s3, files("first", 1, 1000))
    first_missed = time.time()
    # Comparisons go on meanwhile, and must not count.
    time.sleep(6)
    put(s3, files("later", 3, 1000))
    paris.ctl("meta", "snapshot")
    lyon.stop()
    nantes.stop()
    # Now its disk is full too, so its health check fails.
    restart(paris, disk_mib=10)
    wait_for(lambda: "DiskFull" in str(paris.ctl("status")["health"]["problemDetails"]))

    command: list[machines.Word] = ["recover", "--last-survivor", "--prefix", paris.dir, "--no-start"]
    command += ["--recovery-key-file", paris.recovery_key]
    wait_for(lambda: "This abandons" in hayloft(*command).stderr)
    (date,) = re.findall(rf"complete copy up to ({DATE}) \(\d+ s ago\)", hayloft(*command).stderr)
    assert written < seconds(date) < first_missed
    assert hayloft(*command, "--yes").returncode == 0
    assert hayloft("capacity", "1G", "--config", paris.config("storage")).returncode == 0
    restart(paris, disk_mib=1000)
    for _ in range(2):
        shut_down(paris)
        paris.start()
        wait_for(lambda: stored(s3) == kept)
        eventually(lambda: check_loss_is_stated(paris, date))
    with signed_in(paris, browser, paris.admin_token.strip()) as context:
        expect(opened(paris, context, "").locator(".verdict")).to_contain_text(f"Writes after {date} may be lost")

    # The loss outlives the node that had it, and every gateway knows it.
    paris.ctl("remove", "lyon", "--force", "--yes", "--recovery-key-file", paris.recovery_key)
    paris.ctl("remove", "nantes", "--force", "--yes", "--recovery-key-file", paris.recovery_key)
    lille = add(paris, new("lille"), "--gateway")
    add(paris, new("brest"))
    settle(paris, 3)
    joined = time.time()
    wait_for(lambda: min(complete_until(paris, name) for name in ("lille", "brest")) > joined)
    paris.stop("storage")
    wait_for(lambda: any(date in warning["what"] for warning in warnings(lille, "WritesAbandoned")))
    paris.start()
    eventually(lambda: check_loss_is_stated(lille, date))
    lille.ctl("accept", check_loss_is_stated(lille, date))
    wait_healthy(paris)
    eventually(lambda: paris.ctl("verify"))
    assert "may be lost" not in paris.run("status").stdout


def test_a_node_is_not_complete_while_it_lacks_blocks(new: NewMachine) -> None:
    paris, lyon, _ = three_homes(new)
    s3, began = photos(paris), time.time()
    wait_for(lambda: complete_until(paris, "lyon") > began)
    shut_down(lyon)
    missed = time.time()
    put(s3, files("film", 1, 20_000_000))
    restart(lyon, disk_mib=1000, resync_bandwidth="100KiB")
    wait_for(lambda: "Blocks left to fetch" in paris.run("status").stdout)
    # Long enough for another comparison of the rows.
    time.sleep(4)
    assert began < complete_until(paris, "lyon") < missed
    restart(lyon, disk_mib=1000, resync_bandwidth="100MiB")
    wait_for(lambda: complete_until(paris, "lyon") > missed)


def test_writes_that_a_trust_hides_are_reported_until_they_are_back(new: NewMachine) -> None:
    paris, lyon, nantes = three_homes(new)
    s3, meta = photos(paris), paris.dir / "var/lib/hayloft/meta"
    old, written = put(s3, files("old", 3)), time.time()
    paris.ctl("meta", "trust", "paris", "--yes")
    assert not warnings(paris, "MetadataTrusted"), "a node that serves everything loses nothing"
    wait_for(lambda: complete_until(paris, "paris") > written)
    paris.ctl("meta", "snapshot")
    shut_down(lyon)
    first_hidden = time.time()
    hidden = put(s3, files("hidden", 3))
    shut_down(nantes)
    shut_down(paris)
    copy(next(meta.glob("snapshots/*/db")), meta / "db")
    lyon.start()
    paris.start()

    wait_for(lambda: "complete copy up to" in paris.run("meta", "trust", "paris").stdout)
    (date,) = re.findall(rf"complete copy up to ({DATE})", paris.run("meta", "trust", "paris").stdout)
    assert written < seconds(date) < first_hidden
    paris.ctl("meta", "trust", "paris", "--yes")
    wait_for(lambda: stored(s3) == old)
    # One other replica is no proof, however often the node compares with it.
    trusted = time.time()
    wait_for(lambda: complete_until(paris, "paris") > trusted)
    check_loss_is_stated(paris, date)

    nantes.start()
    wait_for(lambda: not warnings(paris, "MetadataTrusted"))
    assert objects(s3) == old | hidden
    wait_healthy(paris)
    eventually(lambda: paris.ctl("verify"))


@pytest.mark.parametrize("is_crash", [False, True], ids=["stop", "crash"])
def test_a_redundant_machine_warns_only_of_a_possible_loss(new: NewMachine, tmp_path: pathlib.Path, is_crash: bool) -> None:
    paris = new("paris")
    paris.init("--redundant", "--capacity", "3G", *(f"--data={tmp_path / name}" for name in "abc"))
    wait_healthy(paris)
    s3 = photos(paris)
    shut_down(paris)
    copy(paris.dir, tmp_path / "image")
    paris.start()
    wait_healthy(paris)
    everything = put(s3, files("new", 3))
    if is_crash:
        paris.ctl("meta", "snapshot")
        paris.stop()
    shut_down(paris)
    copy(tmp_path / "image", paris.dir)
    paris.start()
    wait_for(lambda: paris.nodes_up() == 3)

    for node in paris.ctl("status")["nodes"][:2]:
        preview = paris.run("meta", "trust", node["id"]).stdout
        assert ("nothing is lost" in preview, "complete copy up to" in preview) == (not is_crash, is_crash), preview
        paris.ctl("meta", "trust", node["id"], "--yes")
    wait_for(lambda: stored(s3) == everything)
    wait_for(lambda: paris.ctl("status")["health"]["status"] == "healthy")
    reported = warnings(paris, "MetadataTrusted")
    assert len(reported) == is_crash, reported
    for warning in reported:
        paris.ctl("accept", warning["id"])
    wait_healthy(paris)
    eventually(lambda: paris.ctl("verify"))


def test_an_empty_cluster_says_that_the_machines_of_another_dial_it(new: NewMachine) -> None:
    paris, lyon = new("paris"), new("lyon")
    paris.init(*CAPACITY)
    add(paris, lyon)
    settle(paris, 2)
    lyon.stop()
    paris.stop()
    shutil.rmtree(paris.dir)
    paris.recovery_key.unlink()
    paris.init(*CAPACITY)
    s3 = photos(paris)

    end = time.monotonic() + 11
    while time.monotonic() < end:
        with socket.create_connection(("127.0.0.1", paris.rpc_port)) as scanner:
            scanner.sendall(b"GET / HTTP/1.1\r\n\r\n")
        time.sleep(0.5)
    assert paris.run("health", "--strict").returncode == 0, "a port scanner is no cluster"

    lyon.start()
    wait_for(lambda: paris.run("health", "--strict").returncode == 1)
    (warning,) = warnings(paris, "OtherClusterDials")
    assert f"--name paris --public-address {paris.address}" in warning["advice"]
    assert warning["what"] in paris.run("status").stdout
    paris.ctl("accept", warning["id"])
    assert paris.run("health", "--strict").returncode == 0
    paris.ctl("accept", "--undo", warning["id"])
    assert paris.run("health", "--strict").returncode == 1
    put(s3, files("first", 1))
    wait_healthy(paris)
