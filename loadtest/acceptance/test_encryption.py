"""Encryption with real processes: what nodes store, recovery, rotation, and the conversion of existing clusters."""

import json
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import tarfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import released
import released_0_2
from botocore.exceptions import ClientError
from conftest import BIN, contents, wait_for
from hostile_store import HostileStore
from load import Load
from machines import ENVIRONMENT, Gateways, Machine, Result, Word, hayloft, parsed
from marked import Marked
from released_home import TOKEN, Home
from test_machines import printed_commands, refused, text
from test_recovery_points import restart
from test_released import differences

NewMachine = Callable[[str], Machine]
CAPACITY = ("--capacity", "1G")
# A key change waits 20 s for writes in flight, and a gateway waits for the lease of one that was killed.
CHANGE_TIMEOUT = 240


@pytest.fixture
def origin() -> Iterator[HostileStore]:
    store = HostileStore()
    yield store
    store.shutdown()
    store.server_close()


def three_homes(new: NewMachine, *init: Word, lyon_has_gateway: bool = False) -> tuple[Machine, Machine, Machine]:
    paris, lyon, nantes = new("paris"), new("lyon"), new("nantes")
    paris.init(*CAPACITY, *init)
    lyon.join(paris.invite("lyon", *["--gateway"] * lyon_has_gateway), *CAPACITY)
    nantes.join(paris.invite("nantes"), *CAPACITY)
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", "3")
    paris.ctl("layout", "wait", "--timeout", "90s")
    return paris, lyon, nantes


def generations(machine: Machine) -> tuple[str, int, int]:
    info = machine.ctl("encryption")
    return info["state"], info["oldestGeneration"], info["generation"]


@pytest.mark.parametrize("is_encrypted", [True, False])
def test_a_node_stores_plaintext_only_without_encryption(is_encrypted: bool, new: NewMachine, origin: HostileStore) -> None:
    """The cluster without encryption is the control: it shows that the search can find every marker."""
    paris, marked = new("paris"), Marked()
    outcome = paris.init(*CAPACITY, *["--no-encryption"] * (not is_encrypted))
    gateways = Gateways(paris)
    marked.write(gateways)
    marked.attach_origin(paris, origin)
    marked.check(gateways)
    status, again = text(paris.run("status", "--details")), text(hayloft("init", "--prefix", paris.dir))
    paris.stop()
    assert marked.found_on(paris) == (set() if is_encrypted else set(marked.markers))
    assert outcome["encryption"] == ("on" if is_encrypted else "off")
    assert ("on, key generation 1" in status) == ("its data is lost" in again) == is_encrypted


def test_the_recovery_key_alone_reads_everything(new: NewMachine) -> None:
    paris, lyon, nantes = three_homes(new)
    gateways, marked = Gateways(paris), Marked()
    marked.write(gateways)
    paris.stop()
    shutil.rmtree(paris.dir)

    spare, stranger = new("spare"), new("stranger")
    parsed(hayloft(*stranger.init_command(), "--json"))
    recover: list[Word] = ["recover", "--no-storage", "--peer", lyon.address, *spare.options(), "--recovery-key-file"]
    refused(hayloft(*recover, stranger.recovery_key), "does not accept this recovery key")
    said = text(hayloft(*recover, paris.recovery_key))
    assert "2 of 3 storage nodes" in said and "this gateway has its keys (generation 1)" in said
    spare.start()
    marked.check(Gateways(spare, key=gateways.key))

    refused(spare.run("rotate", "--yes", "--recovery-key-file", stranger.recovery_key), "another cluster")
    said = text(spare.run("remove", "paris", "--yes", "--recovery-key-file", paris.recovery_key))
    assert "rotated to generation 2" in said and generations(spare) == ("rotating", 1, 2)
    assert "hayloft meta snapshot" in said
    for command in printed_commands(said):
        spare.ctl(*shlex.split(command)[1:])
    wait_for(lambda: generations(spare) == ("on", 2, 2), CHANGE_TIMEOUT)
    marked.check(Gateways(spare, key=gateways.key))
    lyon.stop()
    nantes.stop()
    assert marked.found_on(lyon, nantes) == set()


def interrupted(machine: Machine, *words: Word) -> str:
    """Presses Ctrl-C at the first line of progress. Returns the rest of standard error."""
    command = [str(word) for word in (BIN / "hayloft", *machine.connection(), *words)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT) as process:
        assert process.stderr and "to key generation" in process.stderr.readline()
        process.send_signal(signal.SIGINT)
        rest = process.stderr.read()
    assert process.returncode == 1, rest
    return rest


def test_a_gateway_gets_the_keys_and_its_removal_rotates_them(new: NewMachine) -> None:
    paris, lyon, marked = new("paris"), new("lyon"), Marked()
    paris.init(*CAPACITY)
    gateways, key = Gateways(paris), ["--recovery-key-file", paris.recovery_key]
    marked.write(gateways)
    token = paris.invite("lyon", "--gateway")
    paris.stop("gateway")
    lyon.join(token, "--no-storage")
    assert lyon.ctl("encryption")["gatewaysWithoutKey"] == ["lyon"]
    assert "has not received the cluster's keys" in text(lyon.run("status"))
    refused(lyon.run("health"), "503")
    with pytest.raises(urllib.error.HTTPError) as refusal:
        urllib.request.urlopen(f"{lyon.s3_url}/marked/inline", timeout=30)
    assert refusal.value.code == 503 and b"encryption keys" in refusal.value.read()
    paris.start()
    wait_for(lambda: lyon.ctl("encryption")["hasKeys"])
    marked.check(Gateways(lyon, key=gateways.key))

    blocks = contents(paris.dir / "var/lib/hayloft/data", "*.seg")
    assert paris.ctl("remove", "lyon", "--yes", *key)["newGeneration"] == 2
    wait_for(lambda: "refuse this gateway, because it was removed" in lyon.run("health").stdout)
    refused(paris.run("rotate", *key), "--yes")
    assert "continue in the background" in interrupted(paris, "rotate", "--yes", *key)
    assert generations(paris) == ("rotating", 1, 3)
    assert paris.ctl("health")["problems"] == []
    done = paris.ctl("encryption", "--wait")
    assert (done["state"], done["oldestGeneration"], done["removedGatewaysWithKey"], done["rejections"]) == ("on", 3, [], [])
    marked.check(gateways)
    assert contents(paris.dir / "var/lib/hayloft/data", "*.seg") == blocks != {}
    assert "rotate the keys to generation 2" in text(paris.run("events"))
    wait_for(lambda: "encrypted under key generation 3" in text(paris.run("events")))

    assert paris.ctl("encrypt")["generation"] == 3, "nothing to do, so it needs neither a key nor --yes"
    assert paris.ctl("rotate", "--readmit", "--yes", "--no-wait", *key)["oldestGeneration"] == 1
    assert paris.ctl("encrypt", "--readmit", "--yes", "--no-wait", *key)["oldestGeneration"] == 0
    assert "accept plaintext again" in text(paris.run("events"))


def test_commands_lead_to_readmitting_metadata_from_before_a_rotation(new: NewMachine) -> None:
    paris, marked = new("paris"), Marked()
    paris.init(*CAPACITY)
    assert "There are no buckets" in text(paris.run("bucket", "list"))
    gateways, key = Gateways(paris), ["--recovery-key-file", paris.recovery_key]
    marked.write(gateways)
    paris.ctl("meta", "snapshot")
    assert "meta snapshot" in text(paris.run("rotate", "--yes", *key))
    paris.stop()
    meta = paris.dir / "var/lib/hayloft/meta"
    (meta / "db").rename(meta / "db.broken")
    shutil.copytree(max((meta / "snapshots").iterdir()) / "db", meta / "db")
    text(hayloft("storage", "--config", paris.config("storage"), "rebuild-index"))
    paris.start()
    assert "restored to its state of 20" in paris.log("storage").read_text()

    wait_for(lambda: "No readable entries" in paris.run("bucket", "list").stdout)
    wait_for(lambda: "No readable entries" in paris.run("key", "list").stdout)
    wait_for(lambda: "`hayloft encryption` says what to do" in paris.run("bucket", "create", "marked").stderr)
    assert "rotate --readmit" in text(paris.run("encryption"))
    paris.ctl("rotate", "--readmit", "--yes", *key)
    marked.check(gateways)


def write_versions(s3: Any) -> None:
    s3.create_bucket(Bucket="archive", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": released_0_2.FAR_FUTURE}
    for key in ["changed", "deleted"]:
        for size, options in [(100, {}), (1_200_000, lock), (40_000, {"ObjectLockLegalHoldStatus": "ON"}), (70_000, {})]:
            s3.put_object(Bucket="archive", Key=key, Body=os.urandom(size), Metadata={"size": str(size)}, **options)
    s3.delete_object(Bucket="archive", Key="deleted")


def read_versions(s3: Any) -> dict[str, Any]:
    """With their IDs, dates, ETags, locks and contents."""
    seen = {"listing": released_0_2.answer(s3.list_object_versions, Bucket="archive")}
    for version in seen["listing"]["Versions"]:
        target = {"Bucket": "archive", "Key": version["Key"], "VersionId": version["VersionId"]}
        seen[version["VersionId"]] = released_0_2.answer(s3.get_object, **target)
    return seen


def test_a_cluster_is_encrypted_under_load_and_with_crashes(new: NewMachine) -> None:
    paris, lyon, nantes = three_homes(new, "--no-encryption", lyon_has_gateway=True)
    gateways, key = Gateways(paris, lyon), ["--recovery-key-file", paris.recovery_key]
    s3 = gateways.client()
    s3.create_bucket(Bucket=gateways.s3["bucket"])
    write_versions(s3)
    before = read_versions(s3)

    refused(paris.run("rotate", "--yes", *key), "not encrypted")
    paris.invite("nice", "--gateway")
    (cancel,) = printed_commands(refused(paris.run("encrypt", "--yes", *key), "cannot be encrypted yet"))
    paris.ctl(*shlex.split(cancel)[1:], *key)
    refused(paris.run("encrypt", *key), "cannot be undone", "--yes")
    with Load(gateways, clients=2) as load:
        wait_for(lambda: load.done >= 8 or load.failed)
        assert "Replace all access keys" in text(paris.run("encrypt", "--yes", "--no-wait", *key))
        assert "still being encrypted" in text(paris.run("invite", "lille"))
        nantes.stop()
        paris.stop("gateway")
        paris.start()
        wait_for(lambda: "waiting for node nantes" in text(lyon.run("encryption")), CHANGE_TIMEOUT)
        assert generations(paris) == ("converting", 0, 1)
        nantes.start()
        # Plaintext rows are retired, and the blocks come next.
        wait_for(lambda: generations(lyon)[1] == 1, CHANGE_TIMEOUT)
        for machine in [lyon, paris]:
            machine.stop("gateway")
            machine.start()
        wait_for(lambda: generations(paris) == generations(lyon) == ("on", 1, 1), CHANGE_TIMEOUT)
    load.check()
    assert differences(read_versions(s3), before) == []
    for version in before["listing"]["Versions"]:
        target = {"Bucket": "archive", "Key": version["Key"], "VersionId": version["VersionId"]}
        assert s3.head_object(**target)["ServerSideEncryption"] == "AES256"
        if version["Size"] in (1_200_000, 40_000):
            with pytest.raises(ClientError, match="AccessDenied"):
                s3.delete_object(**target)
    assert paris.ctl("encryption")["rejections"] == lyon.ctl("encryption")["rejections"] == []

    marked = Marked()
    marked.write(Gateways(paris))
    for machine in [paris, lyon, nantes]:
        machine.stop()
    assert marked.found_on(paris, lyon, nantes) == set()


def test_a_conversion_leaves_no_plaintext_after_a_compaction(new: NewMachine) -> None:
    paris, marked = new("paris"), Marked()
    paris.init(*CAPACITY, "--no-encryption")
    delays = "".join(f'{name} = "1s"\n' for name in ["drop_delay", "block_grace", "tombstone_delay", "tombstone_settle"])
    paris.config("storage").write_text(f"{paris.config('storage').read_text()}\n[workers]\n{delays}")
    paris.stop()
    paris.start()
    gateways = Gateways(paris)
    marked.write(gateways)
    s3 = gateways.client()
    (upload,) = s3.list_multipart_uploads(Bucket="marked")["Uploads"]

    paris.ctl("encrypt", "--yes", "--no-wait", "--recovery-key-file", paris.recovery_key)
    paris.stop("gateway")
    paris.start()
    named = f'{upload["UploadId"]} in bucket marked, key "unfinished"'
    wait_for(lambda: named in text(paris.run("encryption")), CHANGE_TIMEOUT)
    marked.check(gateways)
    s3.abort_multipart_upload(Bucket="marked", Key="unfinished", UploadId=upload["UploadId"])
    assert "are erasing it" in text(paris.run("encryption", "--wait"))
    assert "are erasing it" in text(paris.run("status"))
    assert "encrypt the cluster" in text(paris.run("events")), "the event survives the gateway's crash"
    assert "All objects are encrypted" in text(paris.run("events"))

    def is_erased() -> bool:
        # Repeated, because a compaction misses the blocks that are released after it.
        paris.ctl("repair", "compact")
        time.sleep(10)
        return not marked.found_on(paris)

    wait_for(is_erased, CHANGE_TIMEOUT)
    assert s3.get_object(Bucket="marked", Key="random")["Body"].read() == marked.objects["random"]
    paris.stop()
    assert marked.found_on(paris) == set()


def set_host_limit(machine: Machine, mib: int) -> None:
    text(hayloft("capacity", f"{mib}MiB", env={"HAYLOFT_DIR": str(machine.dir)}))


@pytest.mark.parametrize("resize", [restart, set_host_limit], ids=["disk", "host"])
def test_a_conversion_explains_a_lack_of_space_and_resumes(
    new: NewMachine, tmp_path: pathlib.Path, resize: Callable[[Machine, int], None]
) -> None:
    paris, body, log = new("paris"), os.urandom(20 << 20), tmp_path / "wait.log"
    paris.init(*CAPACITY, "--no-encryption")
    resize(paris, 40)
    wait_for(lambda: paris.nodes_up() == 1)
    s3 = Gateways(paris).client()
    s3.create_bucket(Bucket="large")
    s3.put_object(Bucket="large", Key="video", Body=body)
    paris.ctl("encrypt", "--yes", "--no-wait", "--ignore-space", "--recovery-key-file", paris.recovery_key)
    command = [str(word) for word in (BIN / "hayloft", *paris.connection(), "encryption", "--wait")]
    with log.open("w") as stderr, subprocess.Popen(command, stderr=stderr, env=ENVIRONMENT) as waiting:
        try:
            # Two progress lines after the warning show that it is not repeated with them.
            wait_for(lambda: log.read_text().partition("lacks the space")[2].count("objects done") >= 2, CHANGE_TIMEOUT)
            assert log.read_text().count("lacks the space") == 1
            s3.put_object(Bucket="large", Key="meanwhile", Body=os.urandom(1 << 20))
            resize(paris, 400)
            assert waiting.wait(CHANGE_TIMEOUT) == 0
        finally:
            waiting.kill()
    response = s3.get_object(Bucket="large", Key="video")
    assert (response["ServerSideEncryption"], response["Body"].read()) == ("AES256", body)


def test_data_of_release_0_2_is_encrypted(tmp_path: pathlib.Path) -> None:
    with tarfile.open(pathlib.Path(__file__).parent / "released/0.2.tar.xz") as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(tmp_path)
    held = json.loads((tmp_path / "data/held.json").read_text())
    home, key = Home(BIN, tmp_path / "data"), ["--recovery-key-file", tmp_path / "recovery-key"]
    home.use(held["key"])
    convert: list[Word] = ["init", "--existing", "--config", home.gateway, "--prefix", tmp_path / "home", *key]

    def run(*words: Word) -> Result:
        return hayloft("--admin-url", home.info["admin"]["url"], "--admin-token", TOKEN, *words)

    with home:
        home.ctl("key", "list")
        refused(run("encrypt", "--yes", *key), "hayloft init --existing\n")
        text(hayloft(*convert))
        refused(run("encrypt", "--yes", *key), "hayloft init --existing --finish")
    with released_0_2.origin_store() as origin, home:
        home.ctl("key", "list")
        wait_for(lambda: hayloft(*convert, "--finish").returncode == 0)
        # The archive has two open uploads, whose parts cannot be encrypted in place.
        refused(run("encrypt", "--yes", *key), "open multipart uploads", "until you act")
        assert differences(released.look(home), held["seen"]) == []
        assert differences(released_0_2.look(home), held["0.2"]["seen"]) == []
        released_0_2.check_rules_still_apply(home, held["0.2"]["credentials"])
        released_0_2.check_work_continues(home, origin)
        s3 = home.client()
        (upload,) = s3.list_multipart_uploads(Bucket="photos")["Uploads"]
        s3.abort_multipart_upload(Bucket="photos", Key=upload["Key"], UploadId=upload["UploadId"])
        wait_for(lambda: run("encryption", "--wait").returncode == 0, CHANGE_TIMEOUT)
        done = home.ctl("encryption")
        assert (done["state"], done["skipped"], done["rejections"]) == ("on", 0, [])
