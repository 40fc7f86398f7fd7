"""Calls every admin endpoint of a running cluster, and validates the requests and responses against its OpenAPI document."""

import copy
import json
import os
import pathlib
import tempfile
import threading
import urllib.error
import urllib.parse
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from conftest import ROOT, Cluster, wait_for
from feeds import Receiver
from jsonschema import Draft202012Validator, ValidationError
from machines import Machine, hayloft

DOCUMENT = json.loads((ROOT / "deploy/docs/reference/openapi.json").read_text())
OPERATIONS = {
    operation["operationId"]: (method.upper(), path, operation)
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
}
# An order to release no recovery points, with an empty signature.
UNSIGNED_ORDER = {"order": "kpDEAA=="}
# The document allows unknown fields, so that clients keep working with later releases. Here they are errors.
CLOSED = copy.deepcopy(DOCUMENT["components"])
for named in CLOSED["schemas"].values():
    named["unevaluatedProperties"] = False


def resolve(item: Any) -> Any:
    if "$ref" not in item:
        return item
    *_, kind, name = item["$ref"].split("/")
    return DOCUMENT["components"][kind][name]


def validate(value: Any, body: Any) -> None:
    schema = resolve(body)["content"]["application/json"]["schema"]
    Draft202012Validator({**schema, "components": CLOSED}).validate(value)


class Api:
    """A client that knows only the document."""

    def __init__(self, cluster: Cluster, extended: str) -> None:
        self.admin = cluster.info["admin"]
        self.extended = extended
        self.succeeded: set[str] = set()

    def attempt(self, name: str, body: Any = None, /, **query: Any) -> tuple[int, Any]:
        method, path, operation = OPERATIONS[name]
        query["extended"] = self.extended
        parameters = [resolve(parameter) for parameter in operation["parameters"]]
        assert {p["name"] for p in parameters if p.get("required")} <= set(query) <= {p["name"] for p in parameters}
        if body is None:
            assert not operation.get("requestBody", {}).get("required"), name
        else:
            validate(body, operation["requestBody"])
        request = urllib.request.Request(
            f"{self.admin['url']}{path}?{urllib.parse.urlencode(query)}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self.admin['token']}"},
        )
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                status, value = response.status, json.load(response)
        except urllib.error.HTTPError as error:
            status, value = error.code, json.load(error)
        validate(value, operation["responses"]["200" if status == 200 else "default"])
        # A response from no node would leave the schema of a node's result unchecked.
        if status == 200 and not (isinstance(value, dict) and value.get("success") == {}):
            self.succeeded.add(name)
        return status, value

    def __call__(self, name: str, body: Any = None, /, **query: Any) -> Any:
        status, value = self.attempt(name, body, **query)
        assert status == 200, (name, value)
        return value


def use_tokens_and_keys(api: Api) -> None:
    token = api("CreateAdminToken", {"name": "ci", "scope": ["Metrics"], "expiration": "2099-01-01T00:00:00Z"})["id"]
    api("UpdateAdminToken", {"neverExpires": True}, id=token)
    api("GetAdminTokenInfo", search="ci")
    api("GetCurrentAdminTokenInfo")
    api("ListAdminTokens")
    api("DeleteAdminToken", id=token)

    key = api("CreateKey", {"name": "app", "allow": {"createBucket": True}})["accessKeyId"]
    api("UpdateKey", {"expiration": "2099-01-01T00:00:00Z"}, id=key)
    api("ImportKey", {"accessKeyId": "GK" + "1" * 24, "secretAccessKey": "2" * 64, "name": "imported"})
    api("ListKeys", offset=0, limit=10)
    api("ListKeysInfo")
    rule = {"issuer": "cluster", "audience": "s3", "subject": "app", "jwks": '{"keys": [{"kty": "RSA"}]}'}
    trust = api("AddKeyTrust", {"accessKeyId": key, "rule": rule})["id"]
    api("ListKeyTrusts", accessKeyId=key)
    api("RemoveKeyTrust", id=trust)
    api("GetActivity")
    api("DeleteKey", id=key)
    assert api.attempt("GetKeyInfo", id=key)[0] == 404


def use_buckets(api: Api, cluster: Cluster) -> str:
    """Returns the hash of a stored block."""
    key, s3 = cluster.s3["access_key"], cluster.client()
    bucket = api("CreateBucket", {"globalAlias": "photos"})["id"]
    of_bucket = {"bucketId": bucket}
    api("AllowBucketKey", {**of_bucket, "accessKeyId": key, "permissions": {"read": True, "write": True, "owner": True}})
    api("AddBucketAlias", {**of_bucket, "accessKeyId": key, "localAlias": "mine"})
    api("AddBucketAlias", {**of_bucket, "globalAlias": "pictures"})
    api("RemoveBucketAlias", {**of_bucket, "globalAlias": "pictures"})
    settings = {
        "quotas": {"maxObjects": 100},
        "websiteAccess": {"enabled": True, "indexDocument": "index.html", "errorDocument": "404.html"},
        "settings": {"versioning": {"Status": "Enabled"}},
    }
    api("UpdateBucket", settings, id=bucket)
    s3.put_object(Bucket="photos", Key="cat.jpg", Body=os.urandom(100_000), ContentType="image/jpeg")
    s3.create_multipart_upload(Bucket="photos", Key="unfinished")
    api("GetBucketInfo", globalAlias="photos", access="true")
    api("GetKeyInfo", id=key, access="true", showSecretKey="true")
    api("ListBuckets", ids=bucket, sizes="true", access="true")
    api("ListBucketsInfo")
    api("CleanupIncompleteUploads", {**of_bucket, "olderThanSecs": 0})
    api("CreateBucketSnapshot", {**of_bucket, "name": "first"})
    api("RestoreObjects", {**of_bucket, "at": "first", "dryRun": True})
    api("ScheduleBucketSnapshots", {**of_bucket, "everyHours": 0})
    api("DeleteBucketSnapshot", {**of_bucket, "name": "first"})
    api("DenyBucketKey", {**of_bucket, "accessKeyId": key, "permissions": {"owner": True}})
    api("DeleteBucket", id=api("CreateBucket", {"localAlias": {"accessKeyId": key, "alias": "empty"}})["id"])
    return api("InspectObject", bucketId=bucket, key="cat.jpg")["versions"][0]["blocks"][0]["hash"]


def migrate(api: Api, cluster: Cluster) -> None:
    """The other store is another bucket of the same cluster."""
    s3 = cluster.client()
    s3.create_bucket(Bucket="old")
    s3.put_object(Bucket="old", Key="file", Body=b"text")
    store = {
        "endpoint": cluster.s3["endpoints"][0],
        "region": cluster.s3["region"],
        "bucket": "old",
        "accessKeyId": cluster.s3["access_key"],
        "secretAccessKey": cluster.s3["secret_key"],
    }
    bucket = api("CreateBucket", {"globalAlias": "new"})["id"]
    api("SetBucketOrigin", {"bucketId": bucket, "origin": store})
    wait_for(lambda: api("GetBucketOrigin", id=bucket)["filled"])
    api("VerifyBucketOrigin", {"bucketId": bucket, "deep": True})
    api("RemoveBucketOrigin", {"bucketId": bucket})
    api("ExportObjects", {"bucketId": bucket, "to": store, "dryRun": True})


def use_targets(api: Api, cluster: Cluster) -> None:
    s3 = cluster.client()
    for name in ("announced", "replica"):
        s3.create_bucket(Bucket=name)
    bucket = api("GetBucketInfo", globalAlias="announced")["id"]
    key = {"accessKeyId": cluster.s3["access_key"], "secretAccessKey": cluster.s3["secret_key"]}
    store = {"endpoint": cluster.s3["endpoints"][0], "region": cluster.s3["region"], **key}
    api("CreateTarget", {**store, "allBuckets": True}, name="store")
    with Receiver() as hook:
        hook.respond = lambda _: 502
        api("CreateTarget", {"webhook": hook.url, "buckets": [bucket]}, name="hook")
        api("UpdateTarget", {"token": "secret", "format": "slack"}, name="hook")
        assert not api("TestTarget", name="hook")["success"]
        settings = {
            "notification": {"QueueConfigurations": [{"QueueArn": "arn:aws:sqs:::hook", "Events": ["s3:ObjectCreated:*"]}]},
            "replication": {"Role": "store", "Rules": [{"Status": "Enabled", "Destination": {"Bucket": "replica"}}]},
        }
        api("UpdateBucket", {"settings": settings}, id=bucket)
        s3.put_object(Bucket="announced", Key="file", Body=b"text")
        wait_for(lambda: "lastError" in api("GetBucketFeed", id=bucket)["subscribers"][0])
        wait_for(lambda: "comparedAt" in api("GetBucketFeed", id=bucket)["subscribers"][1]["replication"])
        api("VerifyReplica", {"bucketId": bucket, "after": api("VerifyReplica", {"bucketId": bucket})["next"]})
        s3.put_object(Bucket="replica", Key="only there", Body=b"text")
        api("RepairObject", {"bucketId": bucket, "key": "only there"})
        api("UpdateBucketFeed", {"keepSecs": 3600, "maxEvents": 1000}, id=bucket)
        api("ListBucketFeeds")
        api("ListTargets")
        api("GetTargetInfo", name="store")
        api("SkipFeedEvents", {"bucketId": bucket, "target": "hook", "all": True})
        assert api.attempt("DeleteTarget", name="hook")[0] == 409
        api("DeleteTarget", name="hook", force="true")


def operate_nodes(api: Api, cluster: Cluster, block: str) -> None:
    address = cluster.processes("storage")[0]["addr"]
    results = api("ConnectClusterNodes", [address, f"{'f' * 64}@{address}"])
    assert [result["success"] for result in results] == [True, False]
    for name in "GetNodeInfo GetNodeStatistics CreateMetadataSnapshot ListBlockErrors ListWorkers GetWorkerVariable".split():
        api(name, node="*")
    api("LaunchRepairOperation", {"repairType": {"scrub": "start"}})
    api("LaunchRepairOperation", {"repairType": "verify"})
    api("GetVerification")
    for name in ["EnableRecoveryPoints", "CreateRecoveryPoint", "ListRecoveryPoints"]:
        assert api(name)["success"]
    assert api("ReadRecoveryPoint", bucket="photos")["points"]["available"]
    assert "buckets" in api("ListDeletedObjects") and "entries" in api("ListDeletedObjects", bucket="photos")
    assert not api("AcceptDisk", {"path": "/nowhere"})["success"]
    assert api.attempt("ReleaseRecoveryPoints", {"order": "junk"})[0] == 400
    assert not api("ReleaseRecoveryPoints", UNSIGNED_ORDER)["success"]
    api("GetMetadataTrustPreview", node="*")
    api("ListWorkers", {"busyOnly": True})
    api("GetWorkerInfo", {"id": 0}, node="self")
    (variables,) = api("GetWorkerVariable", {}, node="self")["success"].values()
    variable, value = variables.popitem()
    api("SetWorkerVariable", {"variable": variable, "value": value})
    api("GetBlockInfo", {"blockHash": block})
    api("RetryBlockResync", {"all": True})
    api("PurgeBlocks", ["00" * 32])  # A block that can be read is refused.


def remove_a_dead_node(api: Api, cluster: Cluster) -> None:
    """Only a cluster without a roster forgets a node."""

    def look() -> None:
        for name in ["GetClusterStatus", "GetClusterHealth", "GetClusterLayout", "GetClusterLayoutHistory", "GetNodeInfo"]:
            api(name)

    look()
    api("GetClusterStatistics")
    assert api("GetEncryption")["state"] == "off"
    assert api("GetRoster")["usingSecret"]
    assert api("PlanCluster", {})["schemes"]
    node = cluster.processes("storage")[-1]
    role = {"id": node["node_id"], "zone": "elsewhere", "capacity": 10**9, "tags": ["ssd"]}
    api("UpdateClusterLayout", {"roles": [role], "parameters": {"zoneRedundancy": {"atLeast": 9}}})
    assert "error" in api("PreviewClusterLayoutChanges")
    api("RevertClusterLayout")

    cluster.kill(node)
    wait_for(lambda: not all(shown["isUp"] for shown in api("GetClusterStatus")["nodes"]))
    removal = {"roles": [{"id": node["node_id"], "remove": True}]}
    version = api("UpdateClusterLayout", removal)["version"] + 1
    api("ApplyClusterLayout", {"version": version})
    api("CancelClusterLayoutChange", {"version": version})
    wait_for(lambda: api.attempt("ClusterLayoutSkipDeadNodes", {"version": version + 1})[0] == 200)
    wait_for(lambda: api("GetClusterLayoutHistory")["phase"] == "stable")
    version = api("UpdateClusterLayout", removal)["version"] + 1
    assert "statistics" in api("PreviewClusterLayoutChanges")
    api("ApplyClusterLayout", {"version": version})
    look()
    wait_for(lambda: api.attempt("ClusterLayoutSkipDeadNodes", {"version": version})[0] == 200)
    wait_for(lambda: api.attempt("ForgetClusterNode", {"id": node["node_id"]})[0] == 200, timeout=120)
    assert api("ListEvents", limit=2)["events"]
    assert api("GetClusterTopology")["links"]
    wait_for(lambda: api("GetClusterTraffic")["points"])


def release_points(api: Api, machine: Machine) -> None:
    """Only the command line can sign an order, so its requests are relayed through `api`."""
    orders = []

    class Relay(BaseHTTPRequestHandler):
        def do_GET(self, body: Any = None) -> None:
            name, _, query = self.path.removeprefix("/v2/").partition("?")
            answer = json.dumps(api(name, body, **dict(urllib.parse.parse_qsl(query)))).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(answer)))
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(answer)

        def do_POST(self) -> None:
            orders.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.do_GET(orders[-1])

    wait_for(lambda: api("CreateRecoveryPoint")["success"])
    with ThreadingHTTPServer(("127.0.0.1", 0), Relay) as relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        connection = ["--admin-url", f"http://127.0.0.1:{relay.server_port}", "--admin-token", "unused"]
        release = ["recovery-points", "release", "--all", "--yes"]
        result = hayloft(*connection, *release, "--recovery-key-file", machine.recovery_key)
        relay.shutdown()
    assert result.returncode == 0, result.stderr
    assert api("CreateRecoveryPoint")["success"]
    assert list(api("ReleaseRecoveryPoints", orders[0])["success"].values()) == [{"count": 0}], "a replay releases nothing"


def accept_disk(api: Api, machine: Machine) -> None:
    data = machine.dir / "var/lib/hayloft/data"
    data.rename(data.with_name("failed"))
    # Only another file system is accepted.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as disk:
        data.symlink_to(disk)
        wait_for(lambda: api("AcceptDisk", {"path": str(data)})["success"])
        machine.stop()


def manage_machines(api: Api, directory: pathlib.Path) -> None:
    """These endpoints need a cluster with a roster."""
    paris, lyon = Machine(directory / "paris"), Machine(directory / "lyon")
    try:
        paris.init()
        api.admin = {"url": paris.admin_url, "token": paris.admin_token.strip()}
        release_points(api, paris)
        lyon.join(api("CreateInvitation", {"name": "lyon"})["token"])
        api("CreateInvitation", {"name": "vps", "bridgeOnly": True, "expiresInSecs": 60})
        api("ImportRoster", {"roster": api("GetRoster")["roster"]})
        api("GetClusterStatus")
        api("GetClusterTopology")
        api("AcceptWarnings", {"ids": []})
        api("RemoveMachine", {"name": "lyon"})
        api("CreateKey", {"name": "reviewed"})
        paris.ctl("review", "pause-clients", "--yes", "--recovery-key-file", paris.recovery_key)
        api("ConfirmReview", {"items": [item["id"] for item in api("GetReview")["items"]]})
        accept_disk(api, paris)
    finally:
        paris.stop()
        lyon.stop()


@pytest.mark.parametrize("extended", ["true", "false"])
def test_every_endpoint_matches_the_document(extended: str, own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    own_cluster.options.update(gateways=1)
    api = Api(own_cluster.start(), extended)
    assert api("GetEncryption")["state"] == "on"
    use_tokens_and_keys(api)
    block = use_buckets(api, own_cluster)
    migrate(api, own_cluster)
    use_targets(api, own_cluster)
    operate_nodes(api, own_cluster, block)
    api("GetClusterHealth")
    own_cluster.stop()
    (tmp_path / "secret").mkdir()
    with_secret = Cluster(tmp_path / "secret", encrypted=False, storage=4, zones=4, gateways=1)
    try:
        api.admin = with_secret.start().info["admin"]
        with_secret.client().put_object(Bucket="dev", Key="moved", Body=os.urandom(100_000))
        assert "release-points" in str(api("ReleaseRecoveryPoints", UNSIGNED_ORDER)["error"])
        remove_a_dead_node(api, with_secret)
    finally:
        with_secret.stop()
    manage_machines(api, tmp_path)
    assert api.succeeded == set(OPERATIONS)


def test_a_gateway_serves_the_document_without_a_token(cluster: Cluster) -> None:
    with urllib.request.urlopen(f"{cluster.info['admin']['url']}/v2/openapi.json", timeout=30) as response:
        assert response.headers["Content-Type"] == "application/json"
        is_current = json.load(response) == DOCUMENT
    assert is_current, "openapi.json is out of date. Run `deploy/scripts/test.sh reference`."


def test_the_schemas_are_valid() -> None:
    for schema in DOCUMENT["components"]["schemas"].values():
        Draft202012Validator.check_schema(schema)


@pytest.mark.parametrize("key", [{"id": "GK1"}, {"id": "GK1", "name": 1}, {"id": "GK1", "name": "app", "colour": "red"}])
def test_a_missing_mistyped_or_undocumented_field_is_found(key: dict[str, Any]) -> None:
    response = OPERATIONS["ListKeys"][2]["responses"]["200"]
    validate([{"id": "GK1", "name": "app"}], response)
    with pytest.raises(ValidationError):
        validate([key], response)
