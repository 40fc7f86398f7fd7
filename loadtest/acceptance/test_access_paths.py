"""Access control on the side paths: condition values, forms, snapshots, aliases, slow bodies, and bounds on work."""

import base64
import datetime
import hashlib
import pathlib
import socket
import time
import urllib.parse
from typing import Any

import pytest
from callers import FORM_TYPE, Caller, document, form_body, http, rule, status
from conftest import Cluster


def put_policy(s3: Any, bucket: str, *statements: dict[str, Any]) -> None:
    s3.put_bucket_policy(Bucket=bucket, Policy=document(*statements))


def tagging(**tags: str) -> dict[str, Any]:
    return {"TagSet": [{"Key": key, "Value": value} for key, value in tags.items()]}


def test_request_tags_count_wherever_they_are_sent(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="tagged", Body=b"x", Tagging="public=yes")
    actions = ["s3:PutObject", "s3:PutObjectTagging"]
    put_policy(s3, bucket, rule("Deny", None, actions, f"{bucket}/*", StringEquals={"s3:RequestObjectTag/public": "yes"}))
    for value, wanted in [("yes", 403), ("no", 200)]:
        assert status(s3.put_object, Bucket=bucket, Key="k", Tagging=f"public={value}") == wanted
        assert status(s3.put_object_tagging, Bucket=bucket, Key="tagged", Tagging=tagging(public=value)) == wanted
        assert status(s3.copy_object, Bucket=bucket, Key="copy", CopySource=f"{bucket}/tagged") == wanted
        xml = f"<Tagging><TagSet><Tag><Key>public</Key><Value>{value}</Value></Tag></TagSet></Tagging>"
        assert Caller.owner(cluster).post(bucket, "k", {"tagging": xml, "success_action_status": "200"}) == wanted


def test_a_policy_limits_retention(s3: Any, bucket: str) -> None:
    bucket += "-locked"
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    deny = ("Deny", None, "s3:PutObjectRetention", f"{bucket}/*")
    put_policy(
        s3,
        bucket,
        rule(*deny, NumericGreaterThan={"s3:object-lock-remaining-retention-days": "10"}),
        rule(*deny, StringEquals={"s3:object-lock-mode": "COMPLIANCE"}),
    )
    for mode, days, wanted in [("GOVERNANCE", 10, 200), ("GOVERNANCE", 11, 403), ("COMPLIANCE", 1, 403)]:
        until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days, minutes=-1)
        assert status(s3.put_object, Bucket=bucket, Key="k", ObjectLockMode=mode, ObjectLockRetainUntilDate=until) == wanted
        retention = {"Mode": mode, "RetainUntilDate": until}
        assert status(s3.put_object_retention, Bucket=bucket, Key="k", Retention=retention) == wanted


def test_lock_and_tag_headers_need_their_own_actions(cluster: Cluster, s3: Any, bucket: str) -> None:
    bucket += "-locked"
    s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    s3.put_object(Bucket=bucket, Key="k", Tagging="a=b", ObjectLockLegalHoldStatus="ON")
    guarded = {"x-amz-object-lock-legal-hold", "x-amz-tagging-count"}
    for actions, shown in [(["s3:GetObject"], set()), (["s3:GetObject*"], guarded)]:
        put_policy(s3, bucket, rule("Allow", None, actions, f"{bucket}/*"))
        assert guarded & set(http("GET", f"{cluster.s3['endpoints'][0]}/{bucket}/k")[1]) == shown


def test_versions_are_judged_by_their_own_id_and_tags(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    old = s3.put_object(Bucket=bucket, Key="k", Body=b"old", Tagging="class=secret")["VersionId"]
    cluster.ctl("bucket", "snapshot", bucket, "then")
    s3.put_object(Bucket=bucket, Key="k", Body=b"new")
    snapshot = {"Bucket": f"{bucket}_then", "Key": "k"}
    assert s3.get_object_tagging(**snapshot)["TagSet"] == tagging(**{"class": "secret"})["TagSet"]
    assert s3.get_object_attributes(ObjectAttributes=["ObjectSize"], **snapshot)["VersionId"] == old
    assert status(s3.get_object_acl, **snapshot) == 200
    assert status(s3.put_object_tagging, Tagging=tagging(), **snapshot) == 405
    assert {status(s3.put_object, Bucket=snapshot["Bucket"], Key=key) for key in ["k", "missing"]} == {405}
    actions = ["s3:GetObjectVersion", "s3:DeleteObjectVersion"]
    for condition in [{"s3:versionid": old}, {"s3:ExistingObjectTag/class": "secret"}]:
        put_policy(s3, bucket, rule("Deny", None, actions, f"{bucket}/*", StringEquals=condition))
        assert status(s3.get_object, **snapshot) == 403
        for source in [snapshot, {"Bucket": bucket, "Key": "k", "VersionId": old}]:
            assert status(s3.copy_object, Bucket=bucket, Key="copy", CopySource=source) == 403
        deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "k", "VersionId": old}]})
        assert [error["Code"] for error in deleted["Errors"]] == ["AccessDenied"]
        assert status(s3.get_object, Bucket=bucket, Key="k") == 200
    anonymous = Caller(cluster).client()
    for name in [f"{bucket}_then", f"{bucket}_never"]:
        assert {status(anonymous.get_object, Bucket=name, Key=key) for key in ["k", "missing"]} == {403}


def test_a_denial_holds_under_every_alias(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k")
    cluster.ctl("bucket", "alias", bucket, f"{bucket}-too")
    session = Caller.owner(cluster).session(rule("Allow", None, "s3:*", "*"), rule("Deny", None, "s3:*", f"{bucket}/*"))
    assert status(session.client().get_object, Bucket=f"{bucket}-too", Key="k") == 403
    source = {"s3:x-amz-copy-source": f"{bucket}/k"}
    put_policy(s3, bucket, rule("Deny", None, "s3:PutObject", f"{bucket}/*", StringEquals=source))
    assert status(s3.copy_object, Bucket=bucket, Key="copy", CopySource=f"{bucket}-too/k") == 403


def test_only_callers_who_may_list_learn_that_an_object_is_missing(s3: Any, bucket: str) -> None:
    put_policy(s3, bucket, rule("Deny", None, "s3:ListBucket", bucket))
    assert status(s3.get_object, Bucket=bucket, Key="missing") == 403
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "missing", "ETag": '"00"'}]})
    assert [error["Code"] for error in deleted["Errors"]] == ["AccessDenied"]


def test_a_condition_that_anonymous_callers_meet_is_public(s3: Any, bucket: str) -> None:
    for account, is_public in [("anonymous", True), ("000000000000", False)]:
        condition = {"aws:PrincipalAccount": account}
        put_policy(s3, bucket, rule("Allow", None, "s3:GetObject", f"{bucket}/*", StringEquals=condition))
        assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"] == is_public


def test_parameters_that_an_operation_ignores_are_no_condition_values(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="k")
    put_policy(s3, bucket, rule("Allow", None, "s3:*", bucket, f"{bucket}/*", StringEquals={"s3:prefix": "open/"}))
    url = f"{cluster.s3['endpoints'][0]}/{bucket}"
    assert (http("GET", f"{url}?prefix=open/")[0], http("GET", f"{url}/k?prefix=open/")[0]) == (200, 403)
    assert http("GET", f"{url}/k?response-content-type=text/html")[0] == 400


def test_a_create_only_key_overwrites_nothing(cluster: Cluster, s3: Any, bucket: str) -> None:
    camera = Caller.with_rights(cluster, bucket, "create")
    s3.put_object(Bucket=bucket, Key="k", Body=b"original")
    body = form_body(camera.form_fields(bucket, "k", {}), b"other")
    for headers in [{}, {"If-None-Match": "*"}, {"If-None-Match": '"other"'}]:
        assert http("POST", f"{cluster.s3['endpoints'][0]}/{bucket}", body, FORM_TYPE | headers)[0] in {403, 412}
    assert status(camera.client().put_object, Bucket=bucket, Key="k", IfNoneMatch='"other"') == 403
    assert s3.get_object(Bucket=bucket, Key="k")["Body"].read() == b"original"
    assert camera.post(bucket, "new") == 204


def test_only_the_buckets_acl_decides_about_the_acl_of_an_upload(cluster: Cluster, s3: Any, bucket: str) -> None:
    anonymous, everybody = Caller(cluster), "uri=http://acs.amazonaws.com/groups/global/AllUsers"
    s3.put_object(Bucket=bucket, Key="old", GrantFullControl=everybody)
    put_policy(s3, bucket, rule("Allow", None, "s3:PutObject", f"{bucket}/*"))
    assert [anonymous.post(bucket, key, {"acl": "public-read"}) for key in ["old", "new"]] == [403, 403]
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    assert anonymous.post(bucket, "new", {"acl": "public-read"}) == 204
    assert anonymous.post(bucket, "new", {"x-amz-object-lock-legal-hold": "ON"}) == 403


def test_a_form_is_a_put(cluster: Cluster, s3: Any, bucket: str) -> None:
    owner, url = Caller.owner(cluster), f"{cluster.s3['endpoints'][0]}/{bucket}"
    md5, sha256 = (base64.b64encode(digest(b"by form").digest()).decode() for digest in [hashlib.md5, hashlib.sha256])
    assert owner.post(bucket, "k", {"Content-MD5": base64.b64encode(bytes(16)).decode()}) == 400
    assert owner.post(bucket, "k", {"x-amz-checksum-sha256": base64.b64encode(bytes(32)).decode()}) == 400
    assert owner.post(bucket, "k", {"x-amz-storage-class": "NONE"}) == 400
    assert status(s3.head_object, Bucket=bucket, Key="k") == 404
    assert owner.post(bucket, "k", {"Content-MD5": md5, "x-amz-checksum-algorithm": "SHA256"}) == 204
    assert s3.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")["ChecksumSHA256"] == sha256
    fields = owner.form_fields(bucket, "in/${filename}", {"x-amz-meta-name": "${filename}", "Content-Type": "a/b"})
    assert http("POST", url, form_body([*fields, ("Content-Type", "text/html")], b"x"), FORM_TYPE)[0] == 400
    assert http("POST", url, form_body(fields, bytes(3 << 20), "holiday/dog.jpg"), FORM_TYPE)[0] == 204
    stored = s3.head_object(Bucket=bucket, Key="in/dog.jpg")
    assert (stored["Metadata"], stored["ContentLength"]) == ({"name": "dog.jpg"}, 3 << 20)
    assert http("POST", url, form_body(fields, bytes(100_000), "cut")[:-20], FORM_TYPE)[0] == 400


def test_the_signature_version_is_a_condition_value(cluster: Cluster, s3: Any, bucket: str) -> None:
    only_v4 = {"s3:signatureversion": "AWS4-HMAC-SHA256"}
    put_policy(s3, bucket, rule("Deny", None, "s3:PutObject", f"{bucket}/*", StringNotEquals=only_v4))
    owner = Caller.owner(cluster)
    assert (owner.post(bucket, "k", signature="s3"), owner.post(bucket, "k")) == (403, 204)
    assert status(owner.client("s3-query").put_object, Bucket=bucket, Key="k") == 403


def begin(url: str, method: str, length: int, headers: dict[str, str], start: bytes) -> socket.socket:
    """Sends the head of a request and the start of its body."""
    parts = urllib.parse.urlsplit(url)
    connection = socket.create_connection((parts.hostname, parts.port), timeout=20)
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    target = url.split(parts.netloc, 1)[1]
    connection.sendall(f"{method} {target} HTTP/1.1\r\nHost: {parts.netloc}\r\n".encode())
    connection.sendall(f"Content-Length: {length}\r\n{lines}\r\n".encode() + start)
    return connection


def status_of(connection: socket.socket) -> int:
    with connection:
        return int(connection.recv(4096).split()[1])


def test_a_write_under_way_ends_with_its_permission(cluster: Cluster, s3: Any, bucket: str) -> None:
    writer, guest = Caller.with_rights(cluster, bucket, "write"), Caller.with_rights(cluster, bucket)
    put_policy(s3, bucket, rule("Allow", guest, "s3:PutObject", f"{bucket}/*"))
    form = form_body(writer.form_fields(bucket, "by form", {}), b"xx")
    under_way = [(begin(f"{cluster.s3['endpoints'][0]}/{bucket}", "POST", len(form), FORM_TYPE, form[:-10]), form[-10:])]
    for caller in [writer, guest]:
        link = caller.client().generate_presigned_url("put_object", {"Bucket": bucket, "Key": caller.id})
        under_way.append((begin(link, "PUT", 2, {}, b"x"), b"x"))
    # Longer than the interval within which a decision is not repeated.
    time.sleep(1.5)
    cluster.ctl("key", "delete", writer.id, "--yes")
    s3.delete_bucket_policy(Bucket=bucket)
    for connection, rest in under_way:
        connection.sendall(rest)
        assert status_of(connection) == 403
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def resident_mib(cluster: Cluster) -> int:
    lines = pathlib.Path(f"/proc/{cluster.processes('gateway')[0]['pid']}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS")) >> 10


@pytest.mark.parametrize("start", [b"", b"--B\r\nContent-Disposition: "])
def test_an_endless_form_is_cut_off(cluster: Cluster, start: bytes) -> None:
    before = resident_mib(cluster)
    with begin(f"{cluster.s3['endpoints'][0]}/none", "POST", 1 << 33, FORM_TYPE, start) as connection:
        with pytest.raises((BrokenPipeError, ConnectionResetError)):
            for _ in range(96):
                connection.sendall(b"a" * (1 << 20))
        assert resident_mib(cluster) - before < 32


def test_anonymous_batch_deletes_hold_no_memory_that_keys_need(cluster: Cluster, s3: Any, bucket: str) -> None:
    url, digest = f"{cluster.s3['endpoints'][0]}/{bucket}?delete", {"Content-MD5": "1B2M2Y8AsgTpgAmY7PhCfg=="}
    assert status_of(begin(url, "POST", 8 << 20, digest, b"<")) == 403, "refused before the body"
    put_policy(s3, bucket, rule("Allow", None, "s3:DeleteObject", f"{bucket}/open/*"))
    stalled = [begin(url, "POST", 8 << 20, digest, b"<" * (1 << 20)) for _ in range(8)]
    stalled += [begin(url, "POST", 8 << 20, digest, b"<") for _ in range(50)]
    impatient = cluster.client(read_timeout=10)
    impatient.put_object(Bucket=bucket, Key="small", Body=b"x" * 1000)
    objects = [{"Key": f"{n:0200}"} for n in range(400)]
    assert len(impatient.delete_objects(Bucket=bucket, Delete={"Objects": objects})["Deleted"]) == 400
    for connection in stalled:
        connection.close()


def cpu_seconds(cluster: Cluster) -> float:
    fields = pathlib.Path(f"/proc/{cluster.processes('gateway')[0]['pid']}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100


def test_hostile_patterns_are_denied_with_bounded_work(cluster: Cluster, bucket: str) -> None:
    patterns = {"aws:UserAgent": ["*${aws:Referer}b"] * 80}
    client = Caller.owner(cluster).session(rule("Allow", None, "*", "*", StringNotLike=patterns)).client()
    long_headers = {"User-Agent": "a" * 16_000, "Referer": "a" * 8000}
    client.meta.events.register("before-send", lambda request, **_: request.headers.update(long_headers))
    before = cpu_seconds(cluster)
    assert status(client.list_buckets) == 403
    deleted = client.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": str(n)} for n in range(1000)]})
    assert len(deleted["Errors"]) == 1000
    # Without the step limit this takes hours.
    assert cpu_seconds(cluster) - before < 10
