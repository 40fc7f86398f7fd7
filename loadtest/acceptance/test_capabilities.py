"""What release 0.5 would mishandle is refused, by name, until all members are upgraded. Everything else keeps working."""

import pathlib
from collections.abc import Iterator
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import BIN, Cluster, has_ended, wait_for
from old_stores import client, statement
from test_import_rights import SECRET, Export
from test_rolling import programs_of

OLD_GATEWAY = "runs an earlier release"
TRUST = ["--issuer", "https://127.0.0.1:9", "--subject", "app", "--audience", "hayloft"]


def is_serving(s3: Any) -> bool:
    try:
        s3.list_buckets()
    except (BotoCoreError, ClientError):
        return False
    return True


def upgrade_warning(cluster: Cluster) -> str:
    warnings = cluster.ctl("status")["health"].get("warnings", [])
    return "".join(warning for warning in warnings if "upgrade is not finished" in warning)


@pytest.fixture(scope="module")
def mixed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Only the second gateway still runs 0.5."""
    programs = programs_of("0.5")
    cluster = Cluster(tmp_path_factory.mktemp("mixed"), storage=1, zones=1, replication=1).start(programs=programs)
    try:
        for process in [*cluster.processes("storage"), cluster.processes("gateway")[0]]:
            cluster.replace(process, BIN)
        wait_for(lambda: OLD_GATEWAY in upgrade_warning(cluster))
        yield cluster
    finally:
        cluster.stop()


def test_an_upgrade_lets_an_old_gateway_enforce_a_protected_bucket(mixed: Cluster) -> None:
    key = mixed.ctl("bucket", "create", "backups", "--protect", "30d")["key"]
    access = {"access_key": key["accessKeyId"], "secret_key": key["secretAccessKey"]}
    old, target = client({**mixed.s3, **access, "endpoints": mixed.s3["endpoints"][1:]}), {"Bucket": "backups", "Key": "a"}
    version = old.put_object(**target, Body=b"x", Tagging="a=b")["VersionId"]
    with pytest.raises(ClientError, match="AccessDenied"):
        old.delete_object(**target, VersionId=version)
    with pytest.raises(ClientError, match="AccessDenied"):
        old.put_object_tagging(**target, Tagging={"TagSet": []})
    assert old.get_object(**target)["Body"].read() == b"x"


def test_an_upgrade_lets_an_old_gateway_enforce_imported_policies(mixed: Cluster, tmp_path: pathlib.Path) -> None:
    export = Export(mixed, tmp_path)
    private = statement("Deny", "s3:*", f"{export.bucket}/kid/private/*")
    key = export.user("kid", export.everything, private)
    export.run()
    old = client({**mixed.s3, "access_key": key, "secret_key": SECRET, "endpoints": mixed.s3["endpoints"][1:]})
    assert export.readable(old) == export.reads(key) == ["a", "kid/a"]


def test_an_upgrade_enables_capabilities_with_the_last_member(own_cluster: Cluster) -> None:
    released = programs_of("0.5")
    cluster = own_cluster.start(programs=released)
    nodes, gateways = cluster.processes("storage"), cluster.processes("gateway")
    cluster.replace(gateways[0], BIN)
    s3 = cluster.client(0)
    cluster.ctl("key", "create", "app")

    def put() -> str:
        """Adds a trust, which needs all members upgraded. Returns the refusal, or nothing."""
        result = cluster.ctl("key", "trust", "add", "app", *TRUST, check=False)
        return str(result.stderr) if result.returncode else ""

    for left, node in zip([3, 2, 1], nodes, strict=True):
        wait_for(lambda left=left: put().count("runs 0.5.") == left)
        assert upgrade_warning(cluster).count("runs 0.5.") == left
        cluster.replace(node, BIN)
    wait_for(lambda: "runs 0.5." not in upgrade_warning(cluster))
    assert put().count(OLD_GATEWAY) == 1

    # The node that is down had reported the old gateway, and cannot withdraw that.
    cluster.kill(nodes[2])
    cluster.kill(gateways[1])
    wait_for(lambda: has_ended(gateways[1]["pid"]))
    cluster.restart(gateways[1], BIN)
    wait_for(lambda: put() == "")
    assert upgrade_warning(cluster) == ""

    # After a restart of everything else, no member knows that node's version.
    running = [*nodes[:2], *gateways]
    for process in running:
        cluster.kill(process)
    wait_for(lambda: all(has_ended(process["pid"]) for process in running))
    for process in running[:3]:
        cluster.restart(process, BIN)
    wait_for(lambda: is_serving(s3))
    assert put() == ""

    # An old gateway that starts later is named.
    cluster.restart(gateways[1], released)
    wait_for(lambda: OLD_GATEWAY in upgrade_warning(cluster))
    assert OLD_GATEWAY in put()
