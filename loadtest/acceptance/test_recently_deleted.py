"""A restore finds what is missing without a time, grants nothing, works on a full disk, and undoes only its own writes."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from typing import Any

import pytest
from conftest import BIN, wait_for
from console_browser import check_page, opened, signed_in
from k2v_http import K2V
from machines import ENVIRONMENT, Gateways, Machine, Word
from playwright.sync_api import Browser, expect
from test_full_disk import is_accepted, small  # noqa: F401
from test_recovery_points import MIB, NewMachine, photos, points, restart, wait_healthy
from test_restore import erase, homes, keys, objects, paris, put, take_point, undo_command  # noqa: F401
from test_versions import moment_between

# ruff: noqa: F811 (fixtures of other modules)


def restore(gateway: Machine, *words: Word, bucket: str = "photos", code: int = 0) -> str:
    result = gateway.run("bucket", "restore", bucket, *words)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def delete(s3: Any, *names: str) -> None:
    s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": name} for name in names]})


def is_public(gateway: Machine, key: str) -> bool:
    try:
        return bool(urllib.request.urlopen(f"{gateway.s3_url}/photos/{key}").status == 200)
    except urllib.error.HTTPError as error:
        assert error.code == 403
        return False


def test_each_key_gets_its_last_state_from_any_point_while_a_node_is_down(homes: list[Machine]) -> None:
    paris, s3 = homes[0], photos(homes[0])
    files = put(s3, {key: os.urandom(200_000) for key in ("a/1", "a/2", "b/1", "edited")})
    take_point(paris)
    delete(s3, "a/1")
    files |= put(s3, {"a/2": b"second", "edited": b"newer"})
    take_point(paris)
    delete(s3, "a/2")
    since = take_point(paris)
    time.sleep(1)
    delete(s3, "b/1")
    take_point(paris)
    homes[2].stop()
    assert re.search(r"a/ +2 ", restore(paris)) and keys(s3) == ["edited"]
    assert "2 more objects were deleted earlier" in restore(paris, "--at", since)
    restore(paris, "--since", since, "--yes")
    assert keys(s3) == ["b/1", "edited"]
    restore(paris, "--yes")
    assert objects(s3) == files
    assert "Nothing to restore" in restore(paris, "--yes")
    assert "in the future" in restore(paris, "--at", "2999-01-01", "--exact", "--yes", code=1)


def test_what_has_existed_for_an_hour_is_restored_without_a_daily_point(paris: Machine) -> None:
    restart(paris, disk_mib=1000, recovery_point_interval="100s", recovery_point_retention="700s")
    wait_healthy(paris)
    put(s3 := photos(paris), {"first": b"1"})
    wait_for(lambda: points(paris, "paris"))
    files = put(s3, {"brief": os.urandom(MIB)})
    time.sleep(10)
    delete(s3, "brief")
    wait_for(lambda: sum(point["isHourly"] for point in points(paris, "paris")) >= 2)
    restore(paris, "--yes")
    assert objects(s3).items() >= files.items()


def test_an_overdue_hourly_point_stays_while_it_is_read(paris: Machine) -> None:
    restart(paris, disk_mib=1000, recovery_point_interval="10s", recovery_point_retention="600s")
    wait_healthy(paris)
    put(s3 := photos(paris), {"first": b"1"})
    wait_for(lambda: points(paris, "paris"))

    def hourly_after_a_write() -> list[str]:
        put(s3, {"first": os.urandom(8)})
        return [point["id"] for point in points(paris, "paris") if point["isHourly"]]

    wait_for(hourly_after_a_write)
    oldest, end = hourly_after_a_write()[0], time.time() + 22
    while time.time() < end:
        paris.run("bucket", "restore", "photos")
        assert oldest in hourly_after_a_write()
        time.sleep(1)
    wait_for(lambda: oldest not in hourly_after_a_write())


@pytest.mark.parametrize("versioning", ["off", "on", "suspended"])
@pytest.mark.parametrize("is_collected", [False, True])
def test_an_undo_leaves_what_has_changed_since(paris: Machine, versioning: str, is_collected: bool) -> None:
    if is_collected:
        restart(paris, disk_mib=1000, tombstone_settle="1s")
        wait_healthy(paris)
    gateways = Gateways(paris)
    s3, k2v = gateways.client(), K2V(gateways, "photos")
    s3.create_bucket(Bucket="photos")
    for status in {"off": [], "on": ["Enabled"], "suspended": ["Enabled", "Suspended"]}[versioning]:
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": status})

    def write(key: str, value: bytes | None) -> None:
        token = found.token if (found := k2v.get("p", key)).status != 404 else None
        if value is None:
            k2v.delete("p", key, token)
            delete(s3, key)
        else:
            put(s3, {key: value})
            k2v.put("p", key, value, token)

    def check(expected: dict[str, bytes]) -> None:
        assert objects(s3) == expected
        for key in ("deleted", "replaced", "new", "edited", "later"):
            item = k2v.get("p", key)
            assert (k2v.values("p", key) if item.status == 200 else [None]) == [expected.get(key)], key

    old = dict.fromkeys(("deleted", "replaced", "edited"), b"old")
    for key, value in old.items():
        write(key, value)
    at = take_point(paris)
    for key, change in {"deleted": None, "replaced": b"new", "edited": b"new", "new": b"new"}.items():
        write(key, change)
    command = undo_command(restore(paris, "--at", at, "--exact", "--yes"))
    check(old)
    write("edited", b"edited")
    write("later", b"later")
    time.sleep(8 * is_collected)
    assert "Would restore 4 objects and delete 2" in paris.run(*command[:-1]).stdout
    redo = undo_command(paris.run(*command).stdout)
    check({"replaced": b"new", "new": b"new", "edited": b"edited", "later": b"later"})
    assert "is still there" in paris.run(*command).stderr
    paris.ctl(*redo)
    check(old | {"edited": b"edited", "later": b"later"})


def test_an_undo_without_its_point_changes_nothing(paris: Machine) -> None:
    files = put(s3 := photos(paris), {"deleted": b"1", "replaced": b"2"})
    at = take_point(paris)
    delete(s3, "deleted")
    put(s3, {"replaced": b"3"})
    time.sleep(1)
    command = undo_command(restore(paris, "--at", at, "--yes"))
    release: list[Word] = ["recovery-points", "release", "--after", at, "--yes", "--recovery-key-file", paris.recovery_key]
    assert "cannot be undone" in paris.run(*release).stderr
    assert "can no longer be undone" in paris.run(*command).stderr and objects(s3) == files


def test_an_interrupted_restore_prints_its_undo(paris: Machine) -> None:
    put(s3 := photos(paris), {f"{number:04}": b"x" for number in range(1500)})
    take_point(paris)
    erase(s3)
    erase(s3)
    command = [str(word) for word in (BIN / "hayloft", *paris.connection(), "bucket", "restore", "photos", "--yes")]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT) as running:
        while not keys(s3):
            pass
        running.send_signal(signal.SIGINT)
        output = running.communicate()[1]
    assert running.returncode == 1
    time.sleep(2)
    paris.ctl(*undo_command(output))
    assert not keys(s3)


def test_a_restore_grants_nothing_unless_asked(paris: Machine) -> None:
    s3 = photos(paris)
    s3.put_object(Bucket="photos", Key="shared", Body=b"1", ACL="public-read")
    put(s3, {"diary": b"2"})
    paris.ctl("bucket", "publish", "photos")
    at = take_point(paris)
    erase(s3)
    paris.ctl("bucket", "delete", "photos", "--yes")
    assert "photos" in paris.run("bucket", "deleted").stdout
    preview = restore(paris)
    assert re.search(r'Readable by: the key "all" \(\w+\)\.', preview) and "--with-access" in preview
    assert "anyone" in restore(paris, "--with-access")
    assert "without their ACLs" in restore(paris, "--yes")
    assert keys(s3) == ["diary", "shared"] and not is_public(paris, "shared") and not is_public(paris, "diary")
    for words in ([], ["--yes"]):
        text = restore(paris, "--at", at, "--with-access", *words)
        assert "anyone" in text and "Access that returns" in text and "1 objects get their ACLs back" in text
    assert is_public(paris, "diary") and len(s3.get_object_acl(Bucket="photos", Key="shared")["Grants"]) == 2


def test_objects_do_not_go_to_whoever_has_taken_the_name(paris: Machine) -> None:
    files = put(owner := photos(paris), {"diary": b"private"})
    at = take_point(paris)
    erase(owner)
    owner.delete_bucket(Bucket="photos")
    other = paris.s3(paris.ctl("key", "create", "other", "--allow-create-bucket"))
    other.create_bucket(Bucket="photos")
    for words in (["--at", at], ["--at", "now"], []):
        refusal = restore(paris, *words, "--yes", code=1)
        assert '"all"' in refusal and '"other"' in refusal and "--to-bucket" in refusal and not keys(other)
    (former,) = paris.ctl("bucket", "deleted")["buckets"]
    done = restore(paris, "--yes", bucket=former["id"])
    assert "Nothing to restore" in restore(paris, "--yes", bucket=former["id"])
    (restored,) = (bucket["Name"] for bucket in owner.list_buckets()["Buckets"])
    assert objects(owner, restored) == files and len(paris.ctl("bucket", "list")) == 2
    paris.ctl(*undo_command(done))
    assert not keys(owner, restored)
    owner.create_bucket(Bucket="mine")
    restore(paris, "--to-bucket", "mine", "--yes")
    assert objects(owner, "mine") == files


def test_a_bucket_that_was_deleted_twice_returns_with_its_rights_after_they_have_left_the_key(paris: Machine) -> None:
    s3, files = photos(paris), dict[str, bytes]()
    for name in "first", "second":
        files |= put(s3, {name: name.encode()})
        take_point(paris)
        erase(s3)
        s3.delete_bucket(Bucket="photos")
        # A gateway moves the rights a second after the deletion.
        time.sleep(4)
        assert "owners differ" not in restore(paris, "--yes")
        assert objects(s3) == files


def test_ransomware_on_a_disk_that_is_70_percent_full(small: NewMachine) -> None:
    paris = small("paris")
    subprocess.run(["mount", "-o", "remount,size=400m", paris.dir], check=True)
    paris.init()
    s3, files = photos(paris), dict[str, bytes]()
    while (disk := shutil.disk_usage(paris.dir)).used < 0.7 * disk.total:
        files |= put(s3, {f"family/{len(files):03}": os.urandom(2 * MIB)})
    take_point(paris)
    when = moment_between()
    damaged = [key for key in files if is_accepted(s3.put_object, key, Body=os.urandom(2 * MIB))]
    assert 0 < len(damaged) < len(files)

    def advice() -> str:
        return " ".join(paris.run("status", "--details").stdout.split())

    wait_for(lambda: "restore that first" in advice(), 90)
    assert 'overwritten in the bucket "photos", under "family/"' in advice() and "release --all" not in advice()
    restore(paris, "--at", when, "--exact", "--yes")
    assert objects(s3) == files
    # Long enough for the node to report the attack's data as deleted.
    time.sleep(10)
    release = shlex.split(re.findall("`hayloft (recovery-points release --after [^`]*)`", advice())[0])
    paris.ctl(*release, "--yes", "--recovery-key-file", paris.recovery_key)
    wait_for(lambda: shutil.disk_usage(paris.dir).free > 80 * MIB, 90)
    wait_for(lambda: is_accepted(s3.put_object, "new", Body=os.urandom(40 * MIB)))
    assert objects(s3).items() >= files.items() and points(paris, "paris")


def test_the_console_finds_photos_that_were_deleted_three_points_ago(paris: Machine, browser: Browser) -> None:
    files = put(s3 := photos(paris), {f"family/{number} <b>é.jpg": os.urandom(50_000) for number in range(10)})
    s3.create_bucket(Bucket="gone")
    take_point(paris)
    delete(s3, *list(files)[:7])
    s3.delete_bucket(Bucket="gone")
    for day in range(3):
        files |= put(s3, {"diary": bytes(day)})
        take_point(paris)
    with signed_in(paris, browser, paris.admin_token.strip()) as context:
        page = opened(paris, context, "buckets")
        page.get_by_role("link", name="photos", exact=True).click()
        page.get_by_role("link", name="Recently deleted").click()
        expect(page.get_by_role("row", name="family/")).to_contain_text("7 of 10 deleted")
        check_page(page, "deleted")
        last_seen = page.get_by_role("row", name="family/").get_by_role("cell").nth(3).inner_text()
        assert "restore 7 objects" in restore(paris, "--since", last_seen)
        page.get_by_role("button", name="Restore family/").click()
        page.get_by_role("dialog").get_by_role("button", name="Restore").click()
        expect(page.get_by_text("Nothing is missing here")).to_be_visible()
        assert objects(s3) == files

        page = opened(paris, context, "buckets")
        page.get_by_role("link", name="Deleted buckets").click()
        page.get_by_role("button", name="Restore gone").click()
        page.get_by_role("dialog").get_by_role("button", name="Restore").click()
        expect(page.get_by_role("link", name="Settings of gone")).to_be_visible()
    s3.head_bucket(Bucket="gone")
