"""What release 0.2 would mishandle is refused, by name, until all members run 0.3. Everything else keeps working."""

import json
import pathlib
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import BIN, Cluster, has_ended, wait_for
from console_http import admin
from feeds import Receiver, add_store, wait_until_delivered
from machines import hayloft
from old_stores import client, policy, statement
from test_import_rights import SECRET, Export
from test_rolling import programs_of, replace_all

Json = dict[str, Any]
OLD_GATEWAY = "runs an earlier release"
NEW_KEYS = [
    "aws:PrincipalAccount",
    "aws:ResourceAccount",
    "s3:ResourceAccount",
    "s3:TlsVersion",
    "s3:object-lock-mode",
    "s3:object-lock-retain-until-date",
    "s3:object-lock-remaining-retention-days",
    "s3:object-lock-legal-hold",
    "s3:x-amz-server-side-encryption-aws-kms-key-id",
]
NEW_ACTIONS = ["k2v:ReadItem", "k2v:*", "s3:ListAllMyBuckets", "s3:ListTagsForResource", "s3:TagResource", "s3:Untag*"]
NEW_ACTIONS += ["s3:ListenBucketNotification"]
# Fields of a statement that 0.2 cannot read, by the words that the refusal must have.
NEW: dict[str, Json] = {
    **{key: {"Condition": {"Null": {key: "true"}}} for key in NEW_KEYS},
    **{action: {"Action": action} for action in NEW_ACTIONS},
    "account": {"Principal": {"AWS": "arn:aws:iam::000000000000:root"}},
}
OLD: list[Json] = [{}, {"Action": "s3:*Tagging"}, {"Condition": {"Null": {"s3:ObjectCreationOperation": "true"}}}]


def put_policy(s3: Any, bucket: str, fields: Json) -> str:
    """Returns the error's code and message, or nothing."""
    denial = {**statement("Deny", "s3:PutObjectAcl", bucket, f"{bucket}/*", Principal="*"), **fields}
    try:
        s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy(denial)))
    except ClientError as error:
        return str(error)
    return ""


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
    """Only the second gateway still runs 0.2."""
    programs = programs_of("0.2")
    cluster = Cluster(tmp_path_factory.mktemp("mixed"), storage=1, zones=1, replication=1).start(programs=programs)
    try:
        for process in [*cluster.processes("storage"), cluster.processes("gateway")[0]]:
            cluster.replace(process, BIN)
        wait_for(lambda: OLD_GATEWAY in upgrade_warning(cluster))
        yield cluster
    finally:
        cluster.stop()


def test_an_upgrade_refuses_the_policies_that_an_old_gateway_cannot_read(mixed: Cluster) -> None:
    new, old, bucket = mixed.client(0), mixed.client(1), "policies"
    new.create_bucket(Bucket=bucket)
    for name, fields in NEW.items():
        assert "MalformedPolicy" in put_policy(old, bucket, fields), name
        refusal = put_policy(new, bucket, fields)
        assert "NotImplemented" in refusal and name in refusal and OLD_GATEWAY in refusal, refusal
    with pytest.raises(ClientError, match="NoSuchBucketPolicy"):
        new.get_bucket_policy(Bucket=bucket)
    for fields in OLD:
        assert put_policy(new, bucket, fields) == ""
        assert old.get_bucket_policy(Bucket=bucket)["Policy"] == new.get_bucket_policy(Bucket=bucket)["Policy"]
        old.put_object(Bucket=bucket, Key="a", Body=b"x")


def test_an_upgrade_lists_an_old_gateway_without_a_version(mixed: Cluster) -> None:
    gateways = admin(mixed, "GetClusterTopology")["gateways"]
    assert sorted((gateway["isSelf"], gateway["version"] is None) for gateway in gateways) == [(False, True), (True, False)]


def test_an_upgrade_refuses_such_a_policy_in_the_admin_api_too(mixed: Cluster, tmp_path: pathlib.Path) -> None:
    mixed.ctl("bucket", "create", "admin")
    file = tmp_path / "policy.json"
    file.write_text(json.dumps(policy(statement("Deny", "k2v:*", "admin", Principal="*"))))
    refused = mixed.ctl("bucket", "set", "admin", "policy", f"file://{file}", check=False)
    assert refused.returncode != 0 and OLD_GATEWAY in refused.stderr, refused.stderr


def test_an_upgrade_refuses_new_origin_options(mixed: Cluster, tmp_path: pathlib.Path) -> None:
    new, old = mixed.client(0), mixed.client(1)
    for bucket in ("source", "target"):
        new.create_bucket(Bucket=bucket)
    new.put_object(Bucket="source", Key="a", Body=b"x")
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(mixed.s3["secret_key"])
    authority = tmp_path / "ca.pem"
    authority.write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    attach = ["bucket", "origin", "set", "target", "--from", "source", "--url", mixed.s3["endpoints"][0]]
    attach += ["--region", mixed.s3["region"], "--key", mixed.s3["access_key"], "--secret-file", str(secret)]
    for name, options in {
        "a session token": ["--session-token-file", str(secret)],
        "virtual-host style": ["--virtual-host", "--dry-run"],
        "CA certificates": ["--ca-file", str(authority)],
    }.items():
        refused = mixed.ctl(*attach, *options, check=False)
        assert refused.returncode != 0 and name in refused.stderr and OLD_GATEWAY in refused.stderr, refused.stderr
    mixed.ctl(*attach)
    assert old.get_object(Bucket="target", Key="a")["Body"].read() == b"x"


def test_an_upgrade_refuses_the_change_feed(mixed: Cluster, tmp_path: pathlib.Path) -> None:
    new, old, bucket = mixed.client(0), mixed.client(1), "feed"
    new.create_bucket(Bucket=bucket)
    queue = {"QueueArn": "arn:aws:sqs:::hook", "Events": ["s3:ObjectCreated:*"]}
    rule = {"Status": "Enabled", "Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::copy"}}
    with pytest.raises(ClientError, match=f"NotImplemented.*event notifications.*{OLD_GATEWAY}"):
        new.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": [queue]})
    with pytest.raises(ClientError, match=f"NotImplemented.*replication.*{OLD_GATEWAY}"):
        new.put_bucket_replication(Bucket=bucket, ReplicationConfiguration={"Role": "offsite", "Rules": [rule]})
    with pytest.raises(AssertionError, match=OLD_GATEWAY):
        add_store(mixed, "offsite", mixed, tmp_path, "--all-buckets")
    for endpoint, says in zip(mixed.s3["endpoints"], [OLD_GATEWAY, "Hayloft 0.3 or later"], strict=True):
        command = [BIN / "hayloft", "watch", bucket, "--endpoint", endpoint]
        refused = subprocess.run(command, env=mixed.env(), capture_output=True, text=True, timeout=60)
        assert refused.returncode == 1 and says in refused.stderr, refused.stderr
    new.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={})
    old.put_object(Bucket=bucket, Key="a", Body=b"x")


def test_an_upgrade_keeps_a_late_old_gateway_from_writing_without_events(own_cluster: Cluster) -> None:
    released = programs_of("0.2")
    own_cluster.options |= {"storage": 1, "zones": 1, "replication": 1}
    cluster = own_cluster.start(programs=released)
    replace_all(cluster)
    wait_for(lambda: upgrade_warning(cluster) == "")
    new, old = cluster.client(0), cluster.client(1)
    new.create_bucket(Bucket="announced")
    with Receiver() as hook:
        cluster.ctl("target", "add", "hook", "--webhook", hook.url, "--all-buckets")
        cluster.ctl("bucket", "notify", "announced", "--to", "hook")
        cluster.replace(cluster.processes("gateway")[1], released)
        old.put_object(Bucket=cluster.s3["bucket"], Key="no feed", Body=b"x")
        with pytest.raises(ClientError):
            old.put_object(Bucket="announced", Key="old", Body=b"x")
        new.put_object(Bucket="announced", Key="new", Body=b"x")
        wait_until_delivered(cluster, "announced")
        assert hook.keys() == {"new"}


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
    newer = [{**export.everything, **fields} for fields in NEW.values() if "Principal" not in fields]
    key = export.user("kid", export.everything, private, *newer)
    export.run()
    old = client({**mixed.s3, "access_key": key, "secret_key": SECRET, "endpoints": mixed.s3["endpoints"][1:]})
    assert export.readable(old) == export.reads(key) == ["a", "kid/a"]


def test_an_upgrade_enables_capabilities_with_the_last_member(own_cluster: Cluster) -> None:
    released = programs_of("0.2")
    cluster = own_cluster.start(programs=released)
    nodes, gateways = cluster.processes("storage"), cluster.processes("gateway")
    cluster.replace(gateways[0], BIN)
    s3, bucket = cluster.client(0), cluster.s3["bucket"]

    def put(name: str = "s3:TlsVersion") -> str:
        return put_policy(s3, bucket, NEW[name])

    for left, node in zip([3, 2, 1], nodes, strict=True):
        wait_for(lambda left=left: put().count("runs 0.2.") == left)
        assert upgrade_warning(cluster).count("runs 0.2.") == left
        cluster.replace(node, BIN)
    wait_for(lambda: "runs 0.2." not in upgrade_warning(cluster))
    assert put().count(OLD_GATEWAY) == 1

    # The node that is down had reported the old gateway, and cannot withdraw that.
    cluster.kill(nodes[2])
    cluster.kill(gateways[1])
    wait_for(lambda: has_ended(gateways[1]["pid"]))
    cluster.restart(gateways[1], BIN)
    wait_for(lambda: put() == "")
    assert upgrade_warning(cluster) == ""

    # After a restart of everything else, no member knows that node's version.
    s3.delete_bucket_policy(Bucket=bucket)
    running = [*nodes[:2], *gateways]
    for process in running:
        cluster.kill(process)
    wait_for(lambda: all(has_ended(process["pid"]) for process in running))
    for process in running[:3]:
        cluster.restart(process, BIN)
    wait_for(lambda: is_serving(s3))
    assert put() == ""

    # An old gateway that starts later is named, and the policy that it cannot read can still be changed.
    cluster.restart(gateways[1], released)
    wait_for(lambda: OLD_GATEWAY in upgrade_warning(cluster))
    assert put("k2v:*") == ""
    s3.delete_bucket_policy(Bucket=bucket)
    assert OLD_GATEWAY in put()


def test_an_upgrade_must_end_before_the_conversion_to_a_roster(mixed: Cluster, tmp_path: pathlib.Path) -> None:
    config = pathlib.Path(mixed.info["config"][mixed.processes("gateway")[0]["name"]])
    before = config.read_text()
    result = hayloft("init", "--existing", "--config", config, "--prefix", tmp_path, "--recovery-key-file", tmp_path / "key")
    assert result.returncode == 1 and OLD_GATEWAY in result.stderr, result.stderr
    assert config.read_text() == before
    assert not list(pathlib.Path(mixed.processes("storage")[0]["dir"]).rglob("roster"))
