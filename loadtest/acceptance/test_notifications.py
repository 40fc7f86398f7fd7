"""Bucket notifications to a webhook, as boto3, mc and `hayloft` configure them."""

import datetime
import json
import pathlib
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from callers import Caller, status
from conftest import Cluster, wait_for
from feeds import ODD_KEYS, Json, Receiver, Request, add_store, mc_command, secret_file, subscriber, wait_until_delivered
from test_commands import refusal, text

CREATED, REMOVED = "s3:ObjectCreated:*", "s3:ObjectRemoved:*"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not the shared one, in which failing targets would cause warnings."""
    own = Cluster(tmp_path_factory.mktemp("notifications")).start()
    yield own
    own.stop()


@pytest.fixture
def hook(cluster: Cluster, bucket: str) -> Iterator[Receiver]:
    """A webhook that `bucket` may use. The target has the bucket's name."""
    with Receiver() as receiver:
        cluster.ctl("target", "add", bucket, "--webhook", receiver.url, "--bucket", bucket)
        yield receiver
        cluster.ctl("bucket", "notify", bucket, "--off", check=False)


def queue(target: str, *events: str, **filters: str) -> Json:
    rules = [{"Name": name, "Value": value} for name, value in filters.items()]
    configuration = {"QueueArn": f"arn:aws:sqs:::{target}", "Events": list(events or [CREATED, REMOVED])}
    return configuration | ({"Filter": {"Key": {"FilterRules": rules}}} if rules else {})


def configure(s3: Any, bucket: str, *queues: Json) -> None:
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": list(queues)})


def put(s3: Any, bucket: str, *keys: str) -> None:
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")


def test_a_record_has_the_fields_of_aws(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver, tmp_path: pathlib.Path
) -> None:
    cluster.ctl("target", "update", bucket, "--token-file", secret_file(tmp_path, "sesame"))
    put(s3, bucket, "before")
    configuration = {"Id": "thumbnails", **queue(bucket, CREATED, suffix=".jpg")}
    configure(s3, bucket, configuration)
    assert cluster.client(1).get_bucket_notification_configuration(Bucket=bucket)["QueueConfigurations"] == [configuration]
    written = cluster.client(1).put_object(Bucket=bucket, Key="2026/red cat.jpg", Body=b"meow")
    wait_until_delivered(cluster, bucket)

    request, (record,) = hook.accepted[-1], hook.records()
    assert (request.path, request.headers["content-type"]) == ("/hook", "application/json")
    assert request.headers["authorization"] == "Bearer sesame"
    assert request.json() == {"EventName": "s3:ObjectCreated:Put", "Key": f"{bucket}/2026/red cat.jpg", "Records": [record]}
    assert (record["eventVersion"], record["eventSource"], record["eventName"]) == ("2.1", "aws:s3", "ObjectCreated:Put")
    assert (record["awsRegion"], record["userIdentity"]["principalId"]) == (cluster.s3["region"], cluster.s3["access_key"])
    assert record["requestParameters"] == {"sourceIPAddress": "127.0.0.1"}
    assert record["responseElements"]["x-amz-request-id"] == written["ResponseMetadata"]["RequestId"]
    modified = s3.head_object(Bucket=bucket, Key="2026/red cat.jpg")["LastModified"]
    assert abs(datetime.datetime.fromisoformat(record["eventTime"]) - modified) < datetime.timedelta(minutes=1)
    assert (record["s3"]["configurationId"], record["s3"]["bucket"]["arn"]) == ("thumbnails", f"arn:aws:s3:::{bucket}")
    entity = record["s3"]["object"]
    assert len(bytes.fromhex(entity.pop("sequencer"))) == 16
    assert entity == {"key": "2026/red+cat.jpg", "size": 4, "eTag": written["ETag"].strip('"')}


def test_each_kind_of_write_has_its_event(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket, CREATED, REMOVED, "s3:ObjectTagging:*", "s3:ObjectAcl:Put"))
    s3.put_object(Bucket=bucket, Key="put", Body=bytes(100_000))
    s3.put_object(Bucket=bucket, Key="conditional", Body=b"x", IfNoneMatch="*")
    assert Caller.owner(cluster).post(bucket, "form") == 204
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/put")
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    part = s3.upload_part(**upload, PartNumber=1, Body=b"part")
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})
    s3.put_object_tagging(Bucket=bucket, Key="put", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.delete_object_tagging(Bucket=bucket, Key="put")
    s3.put_object_acl(Bucket=bucket, Key="put", ACL="public-read")
    s3.get_object(Bucket=bucket, Key="put")["Body"].read()
    s3.delete_object(Bucket=bucket, Key="put")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "copy"}, {"Key": "form"}]})
    wait_until_delivered(cluster, bucket)
    by_key: dict[str, list[str]] = {}
    for name, key in hook.events():
        by_key.setdefault(key, []).append(name)
    changes = ["ObjectTagging:Put", "ObjectTagging:Delete", "ObjectAcl:Put"]
    assert by_key == {
        "put": ["ObjectCreated:Put", *changes, "ObjectRemoved:Delete"],
        "conditional": ["ObjectCreated:Put"],
        "form": ["ObjectCreated:Post", "ObjectRemoved:Delete"],
        "copy": ["ObjectCreated:Copy", "ObjectRemoved:Delete"],
        "parts": ["ObjectCreated:CompleteMultipartUpload"],
    }


def test_filters_select_by_event_prefix_and_suffix(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket, CREATED, prefix="in+box/", suffix=".jpg"), queue(bucket, REMOVED, prefix="out/"))
    for key in ["in box/a.jpg", "in box/a.png", "in+box/a.jpg", "out/a.jpg"]:
        put(s3, bucket, key)
        s3.delete_object(Bucket=bucket, Key=key)
    wait_until_delivered(cluster, bucket)
    assert hook.events() == [("ObjectCreated:Put", "in box/a.jpg"), ("ObjectRemoved:Delete", "out/a.jpg")]


def test_odd_keys_arrive_intact(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    put(s3, bucket, *ODD_KEYS)
    wait_until_delivered(cluster, bucket)
    assert hook.keys() == set(ODD_KEYS)
    assert {request.json()["Key"] for request in hook.accepted} == {f"{bucket}/{key}" for key in ODD_KEYS}


def test_sequencers_follow_the_writes_through_both_gateways(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    gateways = [s3, cluster.client(1)]
    for size in range(40):
        gateways[size % 2].put_object(Bucket=bucket, Key="k", Body=bytes(size))
    wait_until_delivered(cluster, bucket)
    assert [record["s3"]["object"]["size"] for record in hook.records()] == list(range(40))


def test_events_of_a_versioned_bucket_name_the_version(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    configure(s3, bucket, queue(bucket))
    first, second = (s3.put_object(Bucket=bucket, Key="k", Body=body)["VersionId"] for body in (b"1", b"2"))
    marker = s3.delete_object(Bucket=bucket, Key="k")["VersionId"]
    s3.delete_object(Bucket=bucket, Key="k", VersionId=first)
    s3.delete_object(Bucket=bucket, Key="k", VersionId=marker)
    wait_until_delivered(cluster, bucket)
    assert [(record["eventName"], record["s3"]["object"]["versionId"]) for record in hook.records()] == [
        ("ObjectCreated:Put", first),
        ("ObjectCreated:Put", second),
        ("ObjectRemoved:DeleteMarkerCreated", marker),
        ("ObjectRemoved:Delete", first),
        ("ObjectRemoved:Delete", marker),
    ]


def test_a_refused_write_has_no_event(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    put(s3, bucket, "k")
    configure(s3, bucket, queue(bucket))
    where = {"Bucket": bucket, "Key": "k"}
    for body in (b"small", bytes(100_000)):
        assert status(s3.put_object, **where, Body=body, IfNoneMatch="*") == 412
        assert status(s3.put_object, **where, Body=body, IfMatch='"other"') == 412
    assert status(s3.delete_object, **where, IfMatch='"other"') == 412
    assert status(s3.put_object, **where, Body=b"y", ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==") == 400
    assert status(Caller.with_rights(cluster, bucket, "read").client().put_object, **where, Body=b"y") == 403
    put(s3, bucket, "last")
    wait_until_delivered(cluster, bucket)
    assert hook.events() == [("ObjectCreated:Put", "last")]


def test_one_of_many_racing_writes_has_an_event(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    gateways, statuses = [s3, cluster.client(1)], dict[int, int]()

    def create(size: int) -> None:
        statuses[size] = status(gateways[size % 2].put_object, Bucket=bucket, Key="k", Body=bytes(size), IfNoneMatch="*")

    racers = [threading.Thread(target=create, args=(size,)) for size in range(8)]
    for racer in racers:
        racer.start()
    for racer in racers:
        racer.join()
    wait_until_delivered(cluster, bucket)
    announced = {record["s3"]["object"]["size"] for record in hook.records()}
    winners = {size for size, code in statuses.items() if code == 200}
    undecided = {size for size, code in statuses.items() if code >= 500}
    assert announced - undecided == winners and len(winners | undecided) > 0, statuses


def test_a_configuration_that_cannot_work_is_refused(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver, tmp_path: pathlib.Path
) -> None:
    cluster.ctl("target", "add", "of-another-bucket", "--webhook", hook.url, "--bucket", "dev")
    add_store(cluster, "store", cluster, tmp_path, "--bucket", bucket)
    for wrong, says in [
        (queue("missing"), "does not exist, or this bucket may not use it"),
        (queue("of-another-bucket"), "does not exist, or this bucket may not use it"),
        (queue("store"), "notifications need a webhook"),
        (queue(bucket) | {"QueueArn": hook.url}, "does not name a webhook target"),
        (queue(bucket, "s3:ObjectAccessed:*"), "--event put,delete"),
        (queue(bucket, "s3:ObjectMade:*"), "is not an event type"),
        (queue(bucket, infix="x"), "prefix or suffix"),
    ]:
        with pytest.raises(ClientError, match=f"InvalidArgument.*{says}"):
            configure(s3, bucket, wrong)
    with pytest.raises(ClientError, match=r"NotImplemented.*EventBridge"):
        s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"EventBridgeConfiguration": {}})
    with pytest.raises(ClientError, match="AccessDenied"):
        configure(Caller.with_rights(cluster, bucket, "read", "write").client(), bucket, queue(bucket))
    assert set(s3.get_bucket_notification_configuration(Bucket=bucket)) == {"ResponseMetadata"}
    assert hook.accepted == []


def test_topics_and_functions_name_a_target_too(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configuration = {
        "TopicConfigurations": [{"TopicArn": f"arn:aws:sns:eu-west-1:123456789012:{bucket}", "Events": [CREATED]}],
        "LambdaFunctionConfigurations": [{"LambdaFunctionArn": f"arn:aws:lambda:::function:{bucket}", "Events": [REMOVED]}],
    }
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration=configuration)
    put(s3, bucket, "k")
    s3.delete_object(Bucket=bucket, Key="k")
    wait_until_delivered(cluster, bucket)
    assert hook.events() == [("ObjectCreated:Put", "k"), ("ObjectRemoved:Delete", "k")]


def test_writes_while_notifications_are_off_are_not_sent_later(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver
) -> None:
    configure(s3, bucket, queue(bucket))
    put(s3, bucket, "first")
    wait_until_delivered(cluster, bucket)
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={})
    assert cluster.ctl("bucket", "feed", bucket)["subscribers"] == []
    put(s3, bucket, "unannounced")
    cluster.ctl("bucket", "notify", bucket, "--to", bucket)
    put(s3, bucket, "last")
    wait_until_delivered(cluster, bucket)
    assert hook.keys() == {"first", "last"}


def test_emptying_and_deleting_a_bucket_at_once_loses_no_event(s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    put(s3, bucket, "a", "b")
    wait_for(lambda: len(hook.records()) >= 2)
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}, {"Key": "b"}]})
    s3.delete_bucket(Bucket=bucket)
    removals = [record for record in hook.records() if record["eventName"] == "ObjectRemoved:Delete"]
    assert {record["s3"]["object"]["key"] for record in removals} == {"a", "b"}


def test_a_backlog_waits_for_a_receiver_that_is_down(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    hook.respond = lambda _: None
    keys = [f"k{number}" for number in range(50)]
    put(s3, bucket, *keys)
    wait_for(lambda: "lastError" in subscriber(cluster, bucket))
    hook.respond = lambda _: 502
    wait_for(lambda: "502" in subscriber(cluster, bucket).get("lastError", ""))
    state = subscriber(cluster, bucket)
    # A slow write stores its event twice.
    assert state["backlog"] >= 50 and (state["kind"], state["lostEvents"]) == ("notification", False)
    assert {"oldestSecs", "failingSecs"} <= set(state)
    assert "502" in text(cluster, "bucket", "feed", bucket)
    hook.respond = lambda _: 204
    wait_until_delivered(cluster, bucket)
    assert hook.keys() == set(keys)
    wait_for(lambda: "failingSecs" not in subscriber(cluster, bucket))


def test_a_receiver_that_hangs_does_not_hold_up_writes(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    called, released = threading.Event(), threading.Event()
    hook.respond = lambda _: called.set() or (200 if released.wait(120) else None)
    put(s3, bucket, "k")
    assert called.wait(60)
    put(s3, bucket, *["k"] * 20)
    assert hook.accepted == []
    released.set()
    wait_until_delivered(cluster, bucket)
    assert len(hook.records()) == 21


def test_a_rejected_event_is_passed_by_the_others_and_kept_until_it_is_skipped(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver
) -> None:
    configure(s3, bucket, queue(bucket))
    hook.respond = lambda request: 400 if b'"size":6' in request.body else 200
    s3.put_object(Bucket=bucket, Key="stuck", Body=b"poison")
    put(s3, bucket, "stuck", "other")
    wait_for(lambda: hook.keys() and len(hook.refused) > 1)
    assert hook.keys() == {"other"}
    wait_for(lambda: hook.keys() == {"other", "stuck"})
    wait_for(lambda: "400" in subscriber(cluster, bucket).get("lastError", ""))
    wait_for(lambda: "failingEvent" in subscriber(cluster, bucket))
    event = subscriber(cluster, bucket)["failingEvent"]
    when = hook.refused[0].json()["Records"][0]["eventTime"]
    assert (event["name"], event["key"], event["time"]) == ("s3:ObjectCreated:Put", "stuck", when)
    named, skip = f'ObjectCreated:Put "stuck" at {when}', ["target", "skip", bucket, "--bucket", bucket]
    assert named in text(cluster, "bucket", "feed", bucket)
    assert named in refusal(cluster, *skip)
    assert named in text(cluster, *skip, "--yes")

    def skip_until_empty() -> bool:
        """Only a failing event is skipped, so repeating this drops no other."""
        cluster.ctl("target", "skip", bucket, "--bucket", bucket, "--yes", check=False)
        return bool(subscriber(cluster, bucket)["backlog"] == 0)

    wait_for(skip_until_empty)
    assert [(record["s3"]["object"]["size"], record["s3"]["object"]["key"]) for record in hook.records()] == [
        (1, "stuck"),
        (1, "other"),
    ]


def test_a_whole_backlog_is_skipped(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    configure(s3, bucket, queue(bucket))
    hook.respond = lambda request: 503 if b"/old" in request.body else 200
    put(s3, bucket, "old1", "old2", "old3")
    wait_for(lambda: "failingSecs" in subscriber(cluster, bucket))
    assert "--yes" in refusal(cluster, "target", "skip", bucket, "--bucket", bucket, "--all")
    assert cluster.ctl("target", "skip", bucket, "--bucket", bucket, "--all", "--yes")["skipped"] >= 3
    put(s3, bucket, "new")
    wait_until_delivered(cluster, bucket)
    assert hook.keys() == {"new"}
    wait_for(lambda: "failingSecs" not in subscriber(cluster, bucket))


def test_a_target_is_tested_and_keeps_its_secrets(
    cluster: Cluster, bucket: str, hook: Receiver, tmp_path: pathlib.Path
) -> None:
    token = secret_file(tmp_path, "sesame")
    cluster.ctl("target", "update", bucket, "--webhook", f"{hook.url}/hidden-path", "--token-file", token)
    text(cluster, "target", "test", bucket)
    assert [(request.path, request.json()["Event"]) for request in hook.accepted] == [("/hook/hidden-path", "s3:TestEvent")]
    hook.respond = lambda request: 200 if request.path == "/moved" else 307
    failed = cluster.ctl("target", "test", bucket, check=False)
    assert failed.returncode == 1 and "Redirects are not followed" in failed.stdout + failed.stderr
    assert len(hook.accepted) == 1
    hook.respond, hook.error_body = lambda _: 400, b"POST /hook/hidden-path with sesame:\nfield 'message' is required"
    failed = cluster.ctl("target", "test", bucket, check=False)
    assert "field 'message' is required" in failed.stdout + failed.stderr
    commands = [["target", "list"], ["target", "show", bucket], ["events"]]
    shown = "".join(text(cluster, *mode, *command) for command in commands for mode in ([], ["--json"]))
    logs = "".join(path.read_text() for path in cluster.dir.rglob("*.log") if path.stat().st_size < 1 << 24)
    for secret in ("sesame", "hidden-path"):
        assert secret not in shown + failed.stdout + failed.stderr + logs


def test_a_target_in_use_is_not_removed(cluster: Cluster, bucket: str, hook: Receiver) -> None:
    cluster.ctl("bucket", "notify", bucket, "--to", bucket)
    assert [user["name"] for user in cluster.ctl("target", "show", bucket)["usedBy"]] == [bucket]
    assert "deliveries from these buckets would stop" in refusal(cluster, "target", "remove", bucket, "--yes")
    assert f"target update {bucket} --bucket dev" in refusal(cluster, "bucket", "notify", "dev", "--to", bucket)
    cluster.ctl("bucket", "notify", bucket, "--off")
    cluster.ctl("target", "remove", bucket, "--yes")
    assert bucket not in [target["name"] for target in cluster.ctl("target", "list")]


@pytest.mark.parametrize(
    ("name", "field"), [("text", None), ("slack", "text"), ("discord", "content"), ("gotify", "message")]
)
def test_chat_formats_carry_one_line(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver, name: str, field: str | None
) -> None:
    cluster.ctl("target", "update", bucket, "--format", name)
    cluster.ctl("bucket", "notify", bucket, "--to", bucket)
    put(s3, bucket, "two\nlines")
    wait_until_delivered(cluster, bucket)
    line = hook.accepted[-1].json()[field] if field else hook.accepted[-1].body.decode()
    assert line.startswith(f"ObjectCreated:Put {bucket}/two") and "\n" not in line


@pytest.mark.parametrize("code", [429, 503])
def test_retry_after_pauses_the_target_and_one_request_follows(
    cluster: Cluster, s3: Any, bucket: str, hook: Receiver, code: int
) -> None:
    times: list[float] = []

    def respond(_: Request) -> int:
        times.append(time.monotonic())
        return code if len(times) <= 2 else 200

    hook.respond, hook.error_headers = respond, {"Retry-After": "3"}
    configure(s3, bucket, queue(bucket))
    put(s3, bucket, "first")
    # The receiver sees the first refusal before the gateway does. The retry proves that the gateway has paused.
    wait_for(lambda: len(hook.refused) == 2)
    put(s3, bucket, *map(str, range(30)))
    wait_until_delivered(cluster, bucket)
    assert min(times[1] - times[0], times[2] - times[1]) >= 3 and len(hook.keys()) == 31


def test_a_backlog_becomes_one_chat_message(cluster: Cluster, s3: Any, bucket: str, hook: Receiver) -> None:
    cluster.ctl("target", "update", bucket, "--format", "text")
    hook.respond, hook.error_headers = lambda request: 200 if b"Removed" in request.body else 429, {"Retry-After": "1"}
    configure(s3, bucket, queue(bucket))
    put(s3, bucket, *map(str, range(60)))
    s3.delete_object(Bucket=bucket, Key="0")
    wait_until_delivered(cluster, bucket)
    heading, *listed, rest = hook.accepted[0].body.decode().splitlines()
    # A slow write stores its event twice.
    total = int(heading.split()[0])
    assert total >= 61 and heading.startswith(f"{total} events in bucket {bucket}: ") and len(hook.accepted) <= 2
    assert (listed[0], rest) == (f"ObjectCreated:Put {bucket}/0 (1 byte)", f"and {total - len(listed)} more")


def test_mc_event(cluster: Cluster, s3: Any, bucket: str, hook: Receiver, tmp_path: pathlib.Path) -> None:
    def mc(*arguments: str) -> subprocess.CompletedProcess[str]:
        command, environment = mc_command(cluster, tmp_path, "event", *arguments)
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)

    arn = cluster.ctl("target", "show", bucket)["arn"]
    refused = mc("add", f"h/{bucket}", arn, "--event", "get")
    assert refused.returncode != 0 and "--event put,delete" in refused.stdout
    for _ in range(2):
        mc("add", "--ignore-existing", f"h/{bucket}", arn, "--suffix", "*.jpg").check_returncode()
    listed = json.loads(mc("ls", f"h/{bucket}").stdout)
    assert (listed["arn"], listed["event"], listed["suffix"]) == (arn, [CREATED, REMOVED], "*.jpg")
    put(s3, bucket, "a.png", "a.jpg")
    s3.delete_object(Bucket=bucket, Key="a.jpg")
    wait_until_delivered(cluster, bucket)
    assert hook.events() == [("s3:ObjectCreated:Put", "a.jpg"), ("s3:ObjectRemoved:Delete", "a.jpg")]
    assert {record["eventSource"] for record in hook.records()} == {"minio:s3"}
    mc("rm", f"h/{bucket}", arn, "--event", "put,delete", "--suffix", "*.jpg").check_returncode()
    assert cluster.ctl("bucket", "feed", bucket)["subscribers"] == []
