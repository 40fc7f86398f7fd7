"""`hayloft bucket restore` and the console bring back what only recovery points have."""

import io
import os
import pathlib
import shlex
import shutil
import zipfile
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from console_browser import check_page, opened, signed_in
from k2v_http import K2V
from machines import Gateways, Machine, Word, hayloft
from playwright.sync_api import Browser, expect
from test_recovery_points import MIB, NewMachine, data_dir, fill, metric, photos, points, restart, upload_files, wait_healthy
from test_versions import moment_between

CUSTOMER_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}


@pytest.fixture
def paris(new: NewMachine) -> Machine:
    first = new("paris")
    first.init("--capacity", "1G")
    restart(first, disk_mib=1000)
    wait_healthy(first)
    return first


@pytest.fixture
def homes(paris: Machine, new: NewMachine) -> list[Machine]:
    others = [new("lyon"), new("nantes")]
    for machine in others:
        machine.join(paris.invite(machine.name), "--address", machine.address, "--capacity", "1G")
        restart(machine, disk_mib=1000)
    wait_for(lambda: paris.run("layout", "apply", "--copies", 3).returncode == 0)
    paris.ctl("layout", "wait")
    wait_healthy(paris)
    return [paris, *others]


def take_point(gateway: Machine) -> str:
    gateway.ctl("recovery-points", "take")
    return moment_between()


def put(s3: Any, files: dict[str, bytes], bucket: str = "photos") -> dict[str, bytes]:
    for key, body in files.items():
        s3.put_object(Bucket=bucket, Key=key, Body=body)
    return files


def keys(s3: Any, bucket: str = "photos") -> list[str]:
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def objects(s3: Any, bucket: str = "photos") -> dict[str, bytes]:
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys(s3, bucket)}


def erase(s3: Any, *nodes: Machine) -> None:
    """Deletes all objects, and waits until these nodes have collected their blocks."""
    s3.delete_objects(Bucket="photos", Delete={"Objects": [{"Key": key} for key in keys(s3)]})
    wait_for(lambda: all(metric(node, "block_live_bytes") == 0 for node in nodes))


def restore(gateway: Machine, at: str, *words: Word, code: int = 0) -> str:
    result = gateway.run("bucket", "restore", "photos", "--at", at, *words)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def undo_command(text: str) -> list[str]:
    return shlex.split(text.partition("To undo this: hayloft")[2].splitlines()[0])


def release_points(gateway: Machine) -> None:
    gateway.ctl("recovery-points", "release", "--all", "--yes", "--recovery-key-file", gateway.recovery_key)


def test_a_restore_is_previewed_selected_and_undone(paris: Machine) -> None:
    s3 = photos(paris)
    old = put(s3, {key: os.urandom(50_000) for key in ("it's/a", "it's/ab", "it's/b", "other")})
    assert "No point exists" in restore(paris, "now", code=1)
    at = take_point(paris)
    erase(s3, paris)
    new = put(s3, {"it's/b": b"overwritten", "it's/new": b"new"})
    preview = restore(paris, at, "--prefix", "it's/")
    assert "Would restore 3" in preview and "replace  it's/b" in preview and points(paris, "paris")[0]["taken"] in preview
    assert "no earlier object matches" in restore(paris, at, "--prefix", "its/", "--yes", code=1)
    assert "choose one of" in restore(paris, "3d", "--yes", code=1)
    assert objects(s3) == new

    restore(paris, at, "--key", "it's/a", "--yes")
    before = objects(s3)
    assert before == new | {"it's/a": old["it's/a"]}
    done = restore(paris, at, "--prefix", "it's/", "--yes")
    assert objects(s3) | {"other": old["other"]} == new | old and "other" not in keys(s3)
    assert "Nothing to restore" in restore(paris, at, "--prefix", "it's/", "--yes")
    paris.ctl(*undo_command(done))
    assert objects(s3) == before
    restore(paris, at, "--exact", "--yes")
    assert objects(s3) == old


@pytest.mark.parametrize("is_versioned", [False, True])
def test_automatic_points_hide_nothing_and_undo_each_step(paris: Machine, is_versioned: bool) -> None:
    put(s3 := photos(paris), {"a": b"a", "b": b"b"})
    take_point(paris)
    erase(s3)
    if is_versioned:
        paris.ctl("bucket", "versioning", "photos", "on")
    s3.create_bucket(Bucket="unrelated")
    paris.ctl("bucket", "delete", "unrelated", "--yes")
    restore(paris, "now", "--key", "a", "--yes")
    rest = restore(paris, "now", "--yes")
    assert keys(s3) == ["a", "b"]
    paris.ctl(*undo_command(rest))
    assert keys(s3) == ["a"] and "before a restore" in paris.run("recovery-points").stdout
    paris.ctl("bucket", "restore", "unrelated", "--at", "now", "--yes")
    s3.head_bucket(Bucket="unrelated")


def test_a_full_cluster_restores(paris: Machine) -> None:
    restart(paris)
    wait_healthy(paris)
    files = put(s3 := photos(paris), {"a": os.urandom(MIB), "b": b"inline"})
    at = take_point(paris)
    erase(s3, paris)
    fill(s3, "photos")
    restore(paris, at, "--yes")
    assert objects(s3).items() >= files.items()


@pytest.mark.parametrize("is_versioned", [False, True])
def test_a_quota_refuses_a_restore_only_if_its_result_is_too_large(paris: Machine, is_versioned: bool) -> None:
    old = put(s3 := photos(paris), {"2026/a": b"twenty bytes of data"})
    at = take_point(paris)
    erase(s3)
    if is_versioned:
        s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    newer = put(s3, {"2026/b": b"12345", "2026/c": b"67890"})
    paris.ctl("bucket", "set-quotas", "photos", "--max-size", 15)
    for words in ([], ["--yes"]):
        assert "quota" in restore(paris, at, "--prefix", "2026/", "--exact", *words, code=1).lower()
    assert objects(s3) == newer and "before a restore" not in paris.run("recovery-points").stdout
    paris.ctl("bucket", "set-quotas", "photos", "--max-size", 30 if is_versioned else 20)
    text = restore(paris, at, "--prefix", "2026/", "--exact", "--yes")
    assert objects(s3) == old
    paris.ctl(*undo_command(text))
    assert objects(s3) == newer


def test_every_kind_of_object_returns_and_outlives_its_point(homes: list[Machine]) -> None:
    paris, s3 = homes[0], photos(homes[0])
    paris.ctl("layout", "config", "--coding", "on")
    paris.ctl("layout", "apply", "--version", 3)
    paris.ctl("layout", "wait")
    s3.put_object(Bucket="photos", Key="coded", Body=(coded := os.urandom(3 * MIB)), StorageClass="STANDARD_IA")
    wait_for(lambda: all(MIB < metric(home, "block_live_bytes") < 2 * MIB for home in homes))
    files = upload_files(s3) | put(s3, {"long block list": bytes(140 * MIB)}) | {"coded": coded}
    details = {"ContentType": "text/x-hay", "Metadata": {"by": "me"}}
    s3.put_object(Bucket="photos", Key="secret", Body=coded, Tagging="a=b", **details, **CUSTOMER_KEY)

    def listing() -> list[Any]:
        return [(e["Key"], e["ETag"], e["StorageClass"]) for e in s3.list_objects_v2(Bucket="photos")["Contents"]]

    listed, at = listing(), take_point(paris)
    erase(s3, *homes)
    restore(paris, at, "--yes")
    release_points(paris)
    paris.ctl("repair", "compact")
    wait_for(lambda: all(metric(home, "recovery_retained_bytes") == 0 for home in homes))
    wait_for(lambda: paris.run("verify").returncode == 0)
    homes[1].stop()
    assert listing() == listed
    secret = s3.get_object(Bucket="photos", Key="secret", **CUSTOMER_KEY)
    assert secret["Body"].read() == coded and {name: secret[name] for name in details} == details and secret["TagCount"] == 1
    with pytest.raises(ClientError):
        s3.get_object(Bucket="photos", Key="secret")
    s3.delete_object(Bucket="photos", Key="secret")
    assert objects(s3) == files


def damage_blocks(machine: Machine) -> None:
    for segment in data_dir(machine).rglob("*.seg"):
        with segment.open("r+b") as file:
            file.seek(100_000)
            file.write(os.urandom(100))


def test_one_intact_copy_is_enough_while_a_node_is_down(homes: list[Machine]) -> None:
    paris, lyon, nantes = homes
    files = put(s3 := photos(paris), {"a": os.urandom(500_000)})
    wait_for(lambda: all(metric(home, "block_live_bytes") > 0 for home in homes))
    at = take_point(paris)
    erase(s3, *homes)
    damage_blocks(paris)
    nantes.stop()
    assert "are not used" in restore(paris, at, "--yes")
    lyon.stop()
    damage_blocks(nantes)
    nantes.start()
    wait_for(lambda: paris.run("health").returncode == 0 and paris.nodes_up() == 2)
    assert objects(s3) == files


def test_a_damaged_object_is_reported_and_replaces_nothing(paris: Machine) -> None:
    put(s3 := photos(paris), {"damaged": os.urandom(500_000), "small": b"old"})
    at = take_point(paris)
    erase(s3, paris)
    put(s3, {"damaged": b"new"})
    damage_blocks(paris)
    assert "NOT RESTORED  damaged" in restore(paris, at, "--yes", code=1)
    assert objects(s3) == {"damaged": b"new", "small": b"old"}


def test_extract_overwrites_an_unreadable_object(paris: Machine, tmp_path: pathlib.Path) -> None:
    files = put(s3 := photos(paris), {"a": os.urandom(500_000)})
    take_point(paris)
    copy = shutil.copytree(data_dir(paris), tmp_path / "copy")
    damage_blocks(paris)
    key = paris.ctl("key", "info", "all", "--show-secret")
    env = {
        "AWS_ENDPOINT_URL": paris.s3_url,
        "AWS_ACCESS_KEY_ID": key["accessKeyId"],
        "AWS_SECRET_ACCESS_KEY": key["secretAccessKey"],
    }
    options = ["--bucket=photos", "--to-bucket=photos", "--overwrite", f"--recovery-key-file={paris.recovery_key}"]
    assert hayloft("extract", copy, *options, env=env).returncode == 0
    assert objects(s3) == files


def test_a_deleted_bucket_returns_with_its_settings_rights_and_items(paris: Machine) -> None:
    gateways = Gateways(paris)
    s3, k2v = gateways.client(), K2V(gateways, "photos")
    s3.create_bucket(Bucket="photos")
    rules = [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]
    s3.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": rules})
    files, partitions = put(s3, {"a": os.urandom(MIB)}), [f"mail{n}" for n in range(20)]
    for partition in partitions:
        for value in (b"one", b"two"):
            k2v.put(partition, "inbox", value)
    at = take_point(paris)
    erase(s3, paris)
    k2v.delete_batch([{"partitionKey": partition} for partition in partitions])
    assert undo_command(paris.run("bucket", "delete", "photos", "--yes").stdout)
    assert "creates it again" in restore(paris, at) and not s3.list_buckets()["Buckets"]
    restore(paris, at, "--yes")
    assert objects(s3) == files and s3.get_bucket_cors(Bucket="photos")["CORSRules"] == rules
    assert all(k2v.values(partition, "inbox") == [b"one", b"two"] for partition in partitions)
    assert "Nothing to restore" in restore(paris, at, "--yes")


def test_the_destinations_quota_and_lock_apply_and_a_repeat_continues(paris: Machine) -> None:
    files = put(s3 := photos(paris), {key: os.urandom(100_000) for key in "abc"})
    at = take_point(paris)
    erase(s3)
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    s3.put_object_lock_configuration(Bucket="vault", ObjectLockConfiguration=lock)
    paris.ctl("bucket", "set-quotas", "vault", "--max-objects", 2)
    assert "quota" in restore(paris, at, "--to-bucket", "vault", "--yes", code=1).lower()
    paris.ctl("bucket", "set-quotas", "vault", "--max-objects", "none")
    restore(paris, at, "--to-bucket", "vault", "--yes")
    assert objects(s3, "vault") == files and not keys(s3) and len(s3.list_object_versions(Bucket="vault")["Versions"]) == 3
    assert s3.head_object(Bucket="vault", Key="a")["ObjectLockMode"] == "GOVERNANCE"


def test_a_token_without_the_scope_restores_only_from_versions(paris: Machine) -> None:
    scopes = "RestoreObjects,GetBucketInfo,ListBuckets"
    token = {"HAYLOFT_ADMIN_TOKEN": paris.ctl("token", "create", "old", "--scope", scopes)["secretToken"]}
    put(s3 := photos(paris), {"in point": b"1"})
    take_point(paris)
    erase(s3)
    command = ["--admin-url", paris.admin_url, "bucket", "restore", "photos", "--yes", "--at"]
    assert "ReadRecoveryPoint" in hayloft(*command, "now", env=token).stderr
    paris.ctl("bucket", "versioning", "photos", "on")
    put(s3, {"in versions": b"2"})
    at = take_point(paris)
    s3.delete_object(Bucket="photos", Key="in versions")
    assert hayloft(*command, at, env=token).returncode == 0 and keys(s3) == ["in versions"]
    for version in s3.list_object_versions(Bucket="photos")["Versions"]:
        s3.delete_object(Bucket="photos", Key=version["Key"], VersionId=version["VersionId"])
    assert hayloft(*command, at, env=token).returncode == 1
    assert "--from-points" in restore(paris, at, "--yes", code=1)
    restore(paris, at, "--from-points", "--yes")
    assert objects(s3) == {"in versions": b"2"}


def test_rows_under_retired_keys_need_the_recovery_key(paris: Machine) -> None:
    files = put(s3 := photos(paris), {"a": os.urandom(MIB), "b": b"inline"})
    at = take_point(paris)
    erase(s3, paris)
    key: list[Word] = ["--recovery-key-file", paris.recovery_key]
    paris.ctl("rotate", "--yes", *key)
    wait_for(lambda: "retired" in paris.run("bucket", "restore", "photos", "--at", at).stderr, 120)
    assert "recovery key" in restore(paris, at, "--yes", code=1) and not keys(s3)
    restore(paris, at, "--yes", *key)
    assert objects(s3) == files


def test_points_are_taken_when_needed_and_displace_none(paris: Machine) -> None:
    restart(paris, disk_mib=1000, recovery_point_interval="160s", recovery_point_retention="1h")
    wait_healthy(paris)
    put(s3 := photos(paris), {"a": b"a"})
    wait_for(lambda: points(paris, "paris"))
    first = points(paris, "paris")[0]["id"]

    def delete(name: str) -> str:
        return paris.run("bucket", "delete", name, "--yes").stdout

    for name in ("one", "two"):
        s3.create_bucket(Bucket=name)
    commands = [undo_command(delete(name)) for name in ("one", "two")]
    assert len(points(paris, "paris")) == 2
    paris.ctl(*commands[1])
    s3.head_bucket(Bucket="two")
    outputs = [s3.create_bucket(Bucket="many") and delete("many") for _ in range(4)]
    assert "deleted" in outputs[-1] and "This may be permanent" in outputs[-1]
    take_point(paris)
    assert points(paris, "paris")[0]["id"] == first


def test_the_console_brings_back_a_deleted_folder_in_three_clicks(paris: Machine, browser: Browser) -> None:
    name = "é &amp; #1.txt"
    files = put(s3 := photos(paris), {f"trip/{name}": os.urandom(3 * MIB), "trip/day 2/b": b"b", "other": b"c"})
    take_point(paris)
    with signed_in(paris, browser, paris.admin_token.strip()) as context:
        page = opened(paris, context, "objects/photos")
        page.get_by_label("Select trip/").check()
        page.get_by_role("button", name="Delete", exact=True).click()
        dialog = page.get_by_role("dialog")
        expect(dialog).to_contain_text("Until ")
        check_page(page, "past-delete")
        dialog.get_by_role("button", name="Delete").click()
        wait_for(lambda: keys(s3) == ["other"] and metric(paris, "block_live_bytes") == 0)

        folder = opened(paris, context, "past/photos/trip/")
        downloads = []
        for label in (name, "this folder"):
            with folder.expect_download() as download:
                folder.get_by_role("link", name=f"Download {label}").click()
            downloads.append(download.value.path().read_bytes())
        assert downloads[0] == zipfile.ZipFile(io.BytesIO(downloads[1])).read(f"trip/{name}") == files[f"trip/{name}"]

        page.get_by_role("link", name="Go back in time").click()
        expect(page.get_by_role("row", name="trip/")).to_contain_text("Deleted")
        check_page(page, "past")
        page.get_by_role("button", name="Restore trip/").click()
        expect(dialog).to_contain_text("Restore 2 objects?")
        check_page(page, "past-restore")
        dialog.get_by_role("button", name="Restore").click()
        expect(page.get_by_role("row", name="trip/")).to_contain_text("Still there")
    assert objects(s3) == files

    key = paris.ctl("key", "info", "all", "--show-secret")
    with signed_in(paris, browser, (key["accessKeyId"], key["secretAccessKey"])) as context:
        for path in ("past-object?key=other", "archive?prefix="):
            assert context.request.get(f"{paris.admin_url}/{path}&bucket=photos&at=now").status == 403
