"""A cluster that has lost or missed data does not pass for healthy, and the operator can accept what they have seen."""

import os
import pathlib
import re
import shutil
import subprocess
from typing import Any

import pytest
from conftest import wait_for
from console_browser import check_page, opened, signed_in
from machines import Machine
from playwright.sync_api import Browser, expect
from test_recovery_points import MIB, NewMachine, data_dir, photos, points, restart, wait_healthy


@pytest.fixture
def paris(new: NewMachine, tmp_path: pathlib.Path) -> Machine:
    first = new("paris")
    first.init("--capacity", "1G", "--data", tmp_path / "disk")
    return first


def shut_down(machine: Machine) -> None:
    for daemon in reversed(machine.daemons.values()):
        daemon.terminate()
        daemon.wait()
    machine.daemons.clear()


def copy(source: pathlib.Path, target: pathlib.Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", "--sparse=always", source, target], check=True)


def put(s3: Any, key: str, size: int = 100_000) -> bytes:
    body = os.urandom(size)
    s3.put_object(Bucket="photos", Key=key, Body=body)
    return body


def keys(s3: Any) -> list[str]:
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket="photos").get("Contents", [])]


def accept_incident(gateway: Machine, text: str) -> None:
    """The incident alone fails the strict check, until the printed command is run."""

    def is_reported() -> bool:
        result = gateway.run("health", "--strict")
        return result.returncode == 1 and "NEEDS ATTENTION" in result.stdout and text in result.stdout

    wait_for(is_reported)
    (warning,) = re.findall(f"{text}.*`hayloft accept (\\w+)`", gateway.run("status").stdout)
    gateway.ctl("accept", warning)
    wait_healthy(gateway)


@pytest.mark.parametrize("is_mounted_late", [False, True])
def test_an_older_system_disk_gives_way_to_the_mirror(paris: Machine, tmp_path: pathlib.Path, is_mounted_late: bool) -> None:
    s3 = photos(paris)
    put(s3, "old")
    shut_down(paris)
    copy(paris.dir, tmp_path / "image")
    paris.start()
    if not is_mounted_late:
        paris.ctl("rotate", "--yes", "--recovery-key-file", paris.recovery_key)
    body = put(s3, "new")
    s3.delete_object(Bucket="photos", Key="old")
    shut_down(paris)
    copy(tmp_path / "image", paris.dir)
    if is_mounted_late:
        data_dir(paris).rename(tmp_path / "unmounted")
        paris.start()
        (tmp_path / "unmounted").replace(data_dir(paris))
        wait_for(lambda: "Keep it mounted, and restart the node" in paris.run("status").stdout)
        shut_down(paris)
    paris.start()
    accept_incident(paris, "was rolled back")
    assert keys(s3) == ["new"] and s3.get_object(Bucket="photos", Key="new")["Body"].read() == body
    shut_down(paris)
    paris.start()
    wait_healthy(paris)


def test_a_rollback_is_noticed_after_a_short_run_and_a_crash(paris: Machine, tmp_path: pathlib.Path) -> None:
    shut_down(paris)
    copy(paris.dir, tmp_path / "image")
    catalog = data_dir(paris) / "recovery/catalog"
    before = catalog.read_bytes()
    paris.start()
    wait_for(lambda: catalog.read_bytes() != before, 15)
    paris.stop()
    copy(tmp_path / "image", paris.dir)
    paris.start()
    accept_incident(paris, "was rolled back")


def test_a_snapshot_that_the_operator_restores_stays_after_a_crash(paris: Machine) -> None:
    s3, meta = photos(paris), paris.dir / "var/lib/hayloft/meta"
    put(s3, "old")
    paris.ctl("meta", "snapshot")
    put(s3, "new")
    shut_down(paris)
    copy(next(meta.glob("snapshots/*/db")), meta / "db")
    for _ in range(2):
        paris.start()
        wait_healthy(paris)
        assert keys(s3) == ["old"] and "was restored" in paris.run("status").stdout
        paris.stop()


def test_an_older_data_disk_is_never_healthy(paris: Machine, tmp_path: pathlib.Path) -> None:
    s3 = photos(paris)
    put(s3, "old")
    copy(data_dir(paris), tmp_path / "image")
    put(s3, "new", 3 * MIB)
    shut_down(paris)
    copy(tmp_path / "image", data_dir(paris))
    paris.start()
    assert paris.run("health", "--strict").returncode == 1
    wait_for(lambda: "Some of your data is lost" in paris.run("status").stdout)


def test_verify_notices_a_truncated_segment(paris: Machine) -> None:
    s3 = photos(paris)
    put(s3, "film")
    shut_down(paris)
    paris.start()
    s3.get_object(Bucket="photos", Key="film")["Body"].read()
    for segment in (data_dir(paris) / "segments").iterdir():
        os.truncate(segment, 0)
    assert paris.run("verify").returncode == 1 and paris.run("health", "--strict").returncode == 1
    wait_for(lambda: '"film" in bucket photos' in paris.run("verify").stdout)


def test_a_damaged_point_is_marked_and_replaced(paris: Machine) -> None:
    put(photos(paris), "film")
    paris.ctl("recovery-points", "take")
    for run in (data_dir(paris) / "recovery").glob("*.run"):
        with run.open("r+b") as file:
            file.seek(20)
            file.write(b"rotten")
    paris.ctl("repair", "scrub")
    wait_for(lambda: [point["isDamaged"] for point in points(paris, "paris")] == [True, False])
    shut_down(paris)
    paris.start()
    assert "DAMAGED" in paris.run("recovery-points").stdout
    accept_incident(paris, "are damaged")


def test_lost_points_are_reported_and_replaced(paris: Machine) -> None:
    put(photos(paris), "film")
    paris.ctl("recovery-points", "take")
    shut_down(paris)
    shutil.rmtree(data_dir(paris) / "recovery")
    paris.start()
    wait_for(lambda: "were lost" in paris.run("status").stdout and len(points(paris, "paris")) == 1)


def test_a_mass_deletion_needs_attention_until_it_is_accepted(paris: Machine) -> None:
    restart(paris, disk_mib=1000)
    wait_healthy(paris)
    s3 = photos(paris)
    put(s3, "film", 101 * MIB)
    paris.ctl("recovery-points", "take")
    s3.delete_object(Bucket="photos", Key="film")
    wait_for(lambda: "recently deleted" in paris.run("events").stdout and paris.run("health").returncode == 0, 90)
    accept_incident(paris, "recently deleted")


def test_green_needs_accepted_risks_and_all_blocks(paris: Machine, new: NewMachine, browser: Browser) -> None:
    lyon, nantes = new("lyon"), new("nantes")
    for machine in (lyon, nantes):
        machine.join(paris.invite(machine.name), "--address", machine.address, "--capacity", "1G")
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait")
    wait_healthy(paris)
    lines = paris.run("status").stdout.splitlines()
    assert "survives the loss of 2 zones" in lines[0] and "S3 stops while paris is down" in lines[1] and len(lines) <= 15
    with signed_in(paris, browser, paris.admin_token.strip()) as context:
        page = opened(paris, context, "")
        check_page(page, "risk")
        page.get_by_role("button", name="Accept").click()
        page.get_by_role("dialog").get_by_role("button", name="Accept").click()
        expect(page.locator(".verdict.good")).to_contain_text("S3 stops while paris is down")
    assert "only gateway" not in paris.run("status").stdout and "only gateway" in paris.run("status", "--details").stdout

    shut_down(lyon)
    put(photos(paris), "film", 30 * MIB)
    restart(lyon, disk_mib=1000, resync_bandwidth="100KiB")
    wait_for(lambda: "Blocks left to fetch" in paris.run("status").stdout)
    assert "survives the loss of 1 zone" in paris.run("status").stdout
    verified = paris.run("verify")
    assert verified.returncode == 1 and "INCOMPLETE" in verified.stdout
    restart(lyon, disk_mib=1000, resync_bandwidth="100MiB")
    wait_healthy(paris)
