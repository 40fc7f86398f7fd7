"""What is done to a cluster that works on: its secret is changed, its programs are replaced by those of another release."""

import json
import os
import pathlib
import subprocess
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import BIN, Cluster, has_ended, wait_for
from load import Load
from pools import Pool
from test_commands import refusal, text

RECORD = {"Bucket": "records", "Key": "ledger"}


def programs_of(release: str) -> pathlib.Path:
    """The directory with the programs of an earlier release. Skips the test if there is none."""
    variable = f"HAYLOFT_RELEASE_{release.replace('.', '_')}"
    if variable not in os.environ:
        pytest.skip(f"needs release {release} in {variable}: deploy/scripts/test.sh upgrade")
    programs = pathlib.Path(os.environ[variable])
    version = subprocess.run([programs / "hayloft", "--version"], capture_output=True, text=True, check=True).stdout
    assert f" {release}." in version, f"{variable} holds {version}"
    return programs


def replace_all(cluster: Cluster, programs: pathlib.Path = BIN) -> None:
    for process in cluster.processes("storage") + cluster.processes("gateway"):
        cluster.replace(process, programs)


def test_the_clusters_secret_is_changed_in_three_rounds_of_restarts(own_cluster: Cluster) -> None:
    own_cluster.encrypted = False
    cluster = own_cluster.start()
    secret = cluster.dir / "data/rpc_secret"
    first = secret.read_text()
    with Load(cluster) as load:
        for step in [1, 2, 3]:
            said = subprocess.run([BIN / "hayloft", "next-secret", secret], capture_output=True, text=True, check=True)
            assert f"Step {step} of 3" in said.stdout
            replace_all(cluster)
    load.check()
    assert first.strip() not in secret.read_text()
    # Who knows only the old one is turned away.
    secret.write_text(first)
    stranger = cluster.processes("gateway")[1]
    cluster.kill(stranger)
    cluster.restart(stranger)
    log = cluster.dir / f"{stranger['name']}.restarted.log"
    wait_for(lambda: "wrong rpc_secret" in log.read_text())


def test_an_upgrade_node_by_node_and_back(own_cluster: Cluster) -> None:
    released = programs_of("0.5")
    cluster = own_cluster.start(programs=released)
    load = Load(cluster)
    for programs in [BIN, released, BIN]:
        with load:
            replace_all(cluster, programs)
        load.check()


def test_an_upgrade_from_0_5_dates_each_copy_as_soon_as_its_node_is_upgraded(own_cluster: Cluster) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    first, second, _ = cluster.processes("storage")

    def complete_until(node: dict[str, Any]) -> Any:
        preview = json.loads(cluster.ctl("meta", "trust", node["node_id"], check=False).stdout)
        return preview["success"].get(node["node_id"], {}).get("completeUntil")

    cluster.replace(first)
    # The old gateway must understand the longer report of the new node.
    wait_for(lambda: cluster.ctl("health", "--strict", check=False).returncode == 0)
    cluster.replace(cluster.processes("gateway")[0])
    wait_for(lambda: complete_until(first))
    assert complete_until(second) is None
    cluster.ctl("verify")


def test_an_upgrade_from_0_5_compresses_in_frames_only_when_all_can_read_them(own_cluster: Cluster) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    bucket, bodies = cluster.s3["bucket"], dict[str, bytes]()

    def put_and_read_all(key: str) -> None:
        bodies[key] = os.urandom(1 << 20).hex().encode()
        cluster.client().put_object(Bucket=bucket, Key=f"{key}/text", Body=bodies[key])
        for s3 in cluster.client(0), cluster.client(1):
            folders = s3.list_object_versions(Bucket=bucket, Delimiter="/")["CommonPrefixes"]
            assert {folder["Prefix"] for folder in folders} == {f"{name}/" for name in bodies}
            for name, body in bodies.items():
                where = {"Bucket": bucket, "Key": f"{name}/text"}
                assert s3.get_object(**where)["Body"].read() == body
                assert s3.get_object(**where, Range="bytes=70000-70099")["Body"].read() == body[70000:70100]

    put_and_read_all("before")
    first_gateway, last_gateway = cluster.processes("gateway")
    for process in [first_gateway, *cluster.processes("storage"), last_gateway]:
        cluster.replace(process)
        put_and_read_all(process["name"])
    wait_for(lambda: "range reads of compressed" not in text(cluster, "status"))
    put_and_read_all("after")


def test_an_upgrade_from_0_5_serves_a_pool_at_once(own_cluster: Cluster) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    cluster.replace(cluster.processes("gateway")[0])
    with Pool(cluster) as pool:
        first = pool.start()
        for node in cluster.processes("storage"):
            second, target = pool.start(), {"Bucket": "dev", "Key": node["name"]}
            second.s3().put_object(**target, Body=bytes(100_000), IfNoneMatch="*")
            second.stop()
            assert all(s3.get_object(**target)["Body"].read() == bytes(100_000) for s3 in (first.s3(), cluster.client(1)))
            cluster.replace(node)


def test_an_upgrade_from_0_3_needs_a_stop_and_then_switches_to_signed_layouts(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 4}
    cluster = own_cluster.start(programs=programs_of("0.3"))
    switch = ["require-signatures", "--recovery-key-file", str(cluster.recovery_key)]
    (first, second), (*nodes, last) = cluster.processes("gateway"), cluster.processes("storage")
    cluster.kill(last)
    wait_for(lambda: has_ended(last["pid"]))
    cluster.restart(last, BIN)
    log = cluster.dir / f"{last['name']}.restarted.log"
    wait_for(lambda: "Upgrade an older member to 0.5 first" in log.read_text())
    old = [*nodes, first, second]
    for process in old:
        cluster.kill(process)
    wait_for(lambda: all(has_ended(process["pid"]) for process in old))
    for process in old:
        cluster.restart(process, BIN)
    wait_for(lambda: cluster.ctl("health", check=False).returncode == 0)
    with Load(cluster, clients=2) as load:
        wait_for(lambda: "hayloft require-signatures" in text(cluster, "status"), timeout=120)
        wait_for(lambda: cluster.ctl("health", "--strict", check=False).returncode == 0)
        assert "--yes" in refusal(cluster, *switch)
        assert cluster.ctl(*switch, "--yes")["requiresSignatures"]
        assert "already" in text(cluster, *switch) and "require-signatures" not in text(cluster, "status")

        cluster.ctl("layout", "remove", last["node_id"])
        cluster.ctl("layout", "apply", "--version", "2")
        cluster.ctl("layout", "wait", "--timeout", "100s")
        # A gateway stores no layout, so it has to verify the one that the nodes have.
        cluster.replace(first)
        assert len(cluster.ctl("layout", "show")["roles"]) == 3
    load.check()


def write_locked_version(s3: Any, body: bytes) -> str:
    """Writes a tagged version under a legal hold, and a delete marker on top of it. Returns the version's id."""
    version: str = s3.put_object(**RECORD, Body=body, Tagging="team=web", ObjectLockLegalHoldStatus="ON")["VersionId"]
    s3.delete_object(**RECORD)
    return version


def check_locked_versions(s3: Any, bodies: dict[str, bytes]) -> None:
    listed = s3.list_object_versions(Bucket=RECORD["Bucket"])
    assert [entry["VersionId"] for entry in listed["Versions"]] == list(reversed(bodies))
    assert len(listed["DeleteMarkers"]) == len(bodies)
    for version, body in bodies.items():
        assert s3.get_object(**RECORD, VersionId=version)["Body"].read() == body
        assert s3.get_object_tagging(**RECORD, VersionId=version)["TagSet"] == [{"Key": "team", "Value": "web"}]
        with pytest.raises(ClientError, match="AccessDenied"):
            s3.delete_object(**RECORD, VersionId=version)


@pytest.mark.parametrize("roles", [("storage", "gateway"), ("gateway", "storage")], ids="-then-".join)
def test_an_upgrade_keeps_versions_and_locks_at_every_step(own_cluster: Cluster, roles: tuple[str, str]) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    cluster.client().create_bucket(Bucket=RECORD["Bucket"], ObjectLockEnabledForBucket=True)
    bodies: dict[str, bytes] = {}
    for process in [None, *(process for role in roles for process in cluster.processes(role))]:
        if process:
            cluster.replace(process, BIN)
        gateways = [cluster.client(n) for n in range(len(cluster.s3["endpoints"]))]
        for s3 in gateways:
            body = os.urandom(40_000)
            bodies[write_locked_version(s3, body)] = body
        for s3 in gateways:
            check_locked_versions(s3, bodies)


def test_an_upgrade_lets_old_gateways_serve_and_keep_checksums(own_cluster: Cluster) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    cluster.replace(cluster.processes("gateway")[0], BIN)
    new, old = cluster.client(0), cluster.client(1)
    target, body = {"Bucket": cluster.s3["bucket"], "Key": "sha512"}, os.urandom(40_000)
    checksum = new.put_object(**target, Body=body, ChecksumAlgorithm="SHA512")["ChecksumSHA512"]
    assert old.get_object(**target)["Body"].read() == body
    old.put_object_tagging(**target, Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    assert new.head_object(**target, ChecksumMode="ENABLED")["ChecksumSHA512"] == checksum
