"""Who may use a bucket: strangers, other keys, pages of other origins; by policies, ACLs and CORS rules."""

import io
import json
import urllib.error
import urllib.request
from typing import Any

import boto3
import pytest
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from test_pages import post


def anybody(cluster: Cluster, gateway: int = 0) -> Any:
    """A client without a key."""
    return cluster.client(gateway, signature_version=UNSIGNED)


def guest(cluster: Cluster, name: str) -> tuple[Any, str]:
    """A client with a key that has no rights, and the key's id."""
    key = cluster.ctl("key", "create", name)
    client = boto3.client(
        "s3",
        endpoint_url=cluster.s3["endpoints"][0],
        region_name=cluster.s3["region"],
        aws_access_key_id=key["accessKeyId"],
        aws_secret_access_key=key["secretAccessKey"],
        config=Config(retries={"max_attempts": 1}, s3={"addressing_style": "path"}),
    )
    return client, key["accessKeyId"]


def refusal(call: Any, **arguments: Any) -> tuple[int, str]:
    with pytest.raises(ClientError) as error:
        call(**arguments)
    answer = error.value.response
    return answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"]["Code"]


DENIED = (403, "AccessDenied")


def statement(bucket: str, action: str, resource: str, **more: Any) -> dict[str, Any]:
    arn = f"arn:aws:s3:::{bucket}{resource}"
    return {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": arn, **more}


def put_policy(s3: Any, bucket: str, *statements: dict[str, Any]) -> str:
    text = json.dumps({"Version": "2012-10-17", "Statement": statements}, indent=1)
    s3.put_bucket_policy(Bucket=bucket, Policy=text)
    return text


def test_a_published_folder(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="public/a.txt", Body=b"hay")
    s3.put_object(Bucket=bucket, Key="b.txt", Body=b"secret")
    stranger = anybody(cluster)
    assert refusal(stranger.get_object, Bucket=bucket, Key="public/a.txt") == DENIED
    text = put_policy(s3, bucket, statement(bucket, "s3:GetObject", "/public/*"))
    assert s3.get_bucket_policy(Bucket=bucket)["Policy"] == text
    assert s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"] is True
    assert stranger.get_object(Bucket=bucket, Key="public/a.txt")["Body"].read() == b"hay"
    with urllib.request.urlopen(f"{cluster.s3['endpoints'][0]}/{bucket}/public/a.txt", timeout=20) as page:
        assert page.read() == b"hay"
    assert refusal(stranger.get_object, Bucket=bucket, Key="b.txt") == DENIED
    assert refusal(stranger.get_object, Bucket=bucket, Key="public/missing") == DENIED, "who may not list is not told"
    assert refusal(stranger.list_objects_v2, Bucket=bucket) == DENIED
    assert refusal(stranger.put_object, Bucket=bucket, Key="public/a.txt", Body=b"") == DENIED
    s3.delete_bucket_policy(Bucket=bucket)
    assert refusal(stranger.get_object, Bucket=bucket, Key="public/a.txt") == DENIED
    assert refusal(s3.get_bucket_policy, Bucket=bucket) == (404, "NoSuchBucketPolicy")


def test_publishing_without_json(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="open/a", Body=b"1")
    s3.put_object(Bucket=bucket, Key="b", Body=b"2")
    cluster.ctl("bucket", "publish", bucket, "--prefix", "open/", "--list")
    stranger = anybody(cluster)
    assert stranger.get_object(Bucket=bucket, Key="open/a")["Body"].read() == b"1"
    assert stranger.list_objects_v2(Bucket=bucket, Prefix="open/")["KeyCount"] == 1
    assert refusal(stranger.get_object, Bucket=bucket, Key="b") == DENIED
    assert refusal(stranger.list_objects_v2, Bucket=bucket) == DENIED
    cluster.ctl("bucket", "unpublish", bucket)
    assert refusal(stranger.get_object, Bucket=bucket, Key="open/a") == DENIED


def test_a_right_holds_at_once_at_every_gateway(cluster: Cluster) -> None:
    """What a gateway remembers of a key is older than the bucket, and refuses nothing."""
    one, two = cluster.client(0), cluster.client(1)
    for n in range(5):
        name = f"at-once-{n}"
        two.list_buckets()
        one.create_bucket(Bucket=name)
        one.put_object(Bucket=name, Key="a", Body=b"1")
        assert two.get_object(Bucket=name, Key="a")["Body"].read() == b"1"
        assert refusal(two.get_object, Bucket=name, Key="missing") == (404, "NoSuchKey")


def test_a_policy_gives_and_takes_from_keys(cluster: Cluster, s3: Any, bucket: str) -> None:
    other, key = guest(cluster, "guest")
    assert refusal(other.list_objects_v2, Bucket=bucket) == DENIED
    mine = {"Principal": {"AWS": f"arn:aws:iam::000000000000:user/{key}"}}
    folder = {"Condition": {"StringLike": {"s3:prefix": "drop/*"}}}
    put_policy(
        s3,
        bucket,
        statement(bucket, "s3:PutObject", "/drop/*", **mine),
        statement(bucket, "s3:DeleteObject", "/drop/*", **mine),
        statement(bucket, "s3:ListBucket", "", **mine, **folder),
        {**statement(bucket, "s3:DeleteObject", "/keep/*"), "Effect": "Deny"},
    )
    other.put_object(Bucket=bucket, Key="drop/a", Body=b"1")
    assert refusal(other.put_object, Bucket=bucket, Key="a", Body=b"1") == DENIED
    assert refusal(other.get_object, Bucket=bucket, Key="drop/a") == DENIED
    assert other.list_objects_v2(Bucket=bucket, Prefix="drop/")["KeyCount"] == 1
    assert refusal(other.list_objects_v2, Bucket=bucket) == DENIED
    s3.put_object(Bucket=bucket, Key="keep/a", Body=b"1")
    assert refusal(s3.delete_object, Bucket=bucket, Key="keep/a") == DENIED, "not even the owner"
    objects = {"Objects": [{"Key": "drop/a"}, {"Key": "keep/a"}, {"Key": "b"}]}
    answer = other.delete_objects(Bucket=bucket, Delete=objects)
    assert [gone["Key"] for gone in answer["Deleted"]] == ["drop/a"]
    assert {error["Key"]: error["Code"] for error in answer["Errors"]} == {
        "keep/a": "AccessDenied",
        "b": "AccessDenied",
    }


def test_a_policy_asks_for_the_tags_of_an_object(cluster: Cluster, s3: Any, bucket: str) -> None:
    client, _ = guest(cluster, "reader of tags")
    for name, tags in [("open", "level=public"), ("closed", "level=secret"), ("bare", "")]:
        s3.put_object(Bucket=bucket, Key=name, Body=b"1", Tagging=tags)
    public = {"Condition": {"StringEquals": {"s3:ExistingObjectTag/level": "public"}}}
    secret = {"Effect": "Deny", "Condition": {"StringEquals": {"s3:ExistingObjectTag/level": "secret"}}}
    actions = ["s3:GetObject", "s3:GetObjectTagging", "s3:PutObjectTagging"]
    allow = [statement(bucket, action, "/*", **public) for action in actions]
    put_policy(s3, bucket, *allow, statement(bucket, "s3:DeleteObject", "/*", **secret))
    assert client.get_object(Bucket=bucket, Key="open")["Body"].read() == b"1"
    assert client.get_object_tagging(Bucket=bucket, Key="open")["TagSet"] == [{"Key": "level", "Value": "public"}]
    for name in ["closed", "bare", "missing"]:
        assert refusal(client.get_object, Bucket=bucket, Key=name) == DENIED
    assert refusal(client.copy_object, Bucket=bucket, Key="c", CopySource=f"{bucket}/closed") == DENIED
    # A denial holds for who may do all else, one by one and in a list.
    assert refusal(s3.delete_object, Bucket=bucket, Key="closed") == DENIED
    done = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "closed"}, {"Key": "bare"}]})
    assert [gone["Key"] for gone in done["Deleted"]] == ["bare"]
    assert [(kept["Key"], kept["Code"]) for kept in done["Errors"]] == [("closed", "AccessDenied")]
    tagging = {"TagSet": [{"Key": "level", "Value": "secret"}]}
    client.put_object_tagging(Bucket=bucket, Key="open", Tagging=tagging)
    assert refusal(client.get_object, Bucket=bucket, Key="open") == DENIED


def test_a_key_that_only_adds(cluster: Cluster, s3: Any, bucket: str) -> None:
    client, key = guest(cluster, "scanner")
    s3.put_object(Bucket=bucket, Key="old", Body=b"theirs")
    cluster.ctl("bucket", "allow", bucket, "--create", "--key", key)
    client.put_object(Bucket=bucket, Key="new", Body=b"1")
    client.upload_fileobj(io.BytesIO(bytes(9 << 20)), bucket, "large")
    client.put_object(Bucket=bucket, Key="said so", Body=b"1", IfNoneMatch="*")
    for name in ["old", "new", "large"]:
        assert refusal(client.put_object, Bucket=bucket, Key=name, Body=b"2") == DENIED
        assert refusal(client.delete_object, Bucket=bucket, Key=name) == DENIED
        assert refusal(client.put_object_tagging, Bucket=bucket, Key=name, Tagging={"TagSet": []}) == DENIED
    assert refusal(client.get_object, Bucket=bucket, Key="new") == DENIED
    upload = {"Bucket": bucket, "Key": "old"}
    upload["UploadId"] = client.create_multipart_upload(**upload)["UploadId"]
    part = client.upload_part(**upload, PartNumber=1, Body=b"mine")
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    assert refusal(client.complete_multipart_upload, **upload, MultipartUpload=parts) == DENIED
    form = client.generate_presigned_post(bucket, "old")["fields"]
    status, _, body = post(cluster, bucket, form, b"mine")
    assert status == 403 and b"AccessDenied" in body, body
    assert s3.get_object(Bucket=bucket, Key="old")["Body"].read() == b"theirs"
    # Who may overwrite by another right does.
    cluster.ctl("bucket", "allow", bucket, "--write", "--key", key)
    wait_for(lambda: client.put_object(Bucket=bucket, Key="new", Body=b"3"))
    cluster.ctl("bucket", "deny", bucket, "--write", "--create", "--key", key)
    assert refusal(client.put_object, Bucket=bucket, Key="newer", Body=b"4") == DENIED


def test_what_a_policy_may_not_say(s3: Any, bucket: str) -> None:
    good = statement(bucket, "s3:GetObject", "/*")
    for wrong, place in [
        ({**good, "Action": "s3:Fetch"}, "Statement[0].Action"),
        ({**good, "Resource": "arn:aws:s3:::other/*"}, "Statement[0].Resource"),
        ({**good, "Principal": {"AWS": "HK00"}}, "Invalid principal"),
        ({**good, "Condition": {"Bool": {"aws:ViaAWSService": "true"}}}, "aws:ViaAWSService"),
    ]:
        with pytest.raises(ClientError) as error:
            put_policy(s3, bucket, wrong)
        assert error.value.response["Error"]["Code"] == "MalformedPolicy"
        assert place in error.value.response["Error"]["Message"]


def test_acls_of_objects_and_buckets(cluster: Cluster, s3: Any, bucket: str) -> None:
    stranger, (other, _) = anybody(cluster), guest(cluster, "reader")
    s3.put_object(Bucket=bucket, Key="open", Body=b"1", ACL="public-read", Metadata={"a": "1"})
    s3.put_object(Bucket=bucket, Key="keys", Body=b"2", ACL="authenticated-read")
    s3.put_object(Bucket=bucket, Key="closed", Body=b"3")
    answer = stranger.get_object(Bucket=bucket, Key="open")
    assert answer["Body"].read() == b"1"
    assert "x-amz-acl" not in answer["ResponseMetadata"]["HTTPHeaders"]
    assert refusal(stranger.get_object, Bucket=bucket, Key="keys") == DENIED
    assert other.get_object(Bucket=bucket, Key="keys")["Body"].read() == b"2"
    assert refusal(other.get_object, Bucket=bucket, Key="closed") == DENIED
    grants = s3.get_object_acl(Bucket=bucket, Key="open")["Grants"]
    assert [grant["Permission"] for grant in grants] == ["READ", "FULL_CONTROL"]
    assert grants[0]["Grantee"]["URI"].endswith("/AllUsers")

    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/open")
    assert refusal(stranger.get_object, Bucket=bucket, Key="copy") == DENIED, "an ACL is not copied"
    s3.put_object_acl(Bucket=bucket, Key="copy", ACL="public-read")
    head = stranger.head_object(Bucket=bucket, Key="copy")
    assert head["Metadata"] == {"a": "1"}
    s3.put_object_acl(Bucket=bucket, Key="copy", ACL="private")
    assert refusal(stranger.get_object, Bucket=bucket, Key="copy") == DENIED

    upload = s3.create_multipart_upload(Bucket=bucket, Key="parts", ACL="public-read")["UploadId"]
    part = s3.upload_part(Bucket=bucket, Key="parts", UploadId=upload, PartNumber=1, Body=b"4")
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}
    s3.complete_multipart_upload(Bucket=bucket, Key="parts", UploadId=upload, MultipartUpload=parts)
    assert stranger.get_object(Bucket=bucket, Key="parts")["Body"].read() == b"4"

    assert refusal(stranger.list_objects_v2, Bucket=bucket) == DENIED
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    assert stranger.list_objects_v2(Bucket=bucket)["KeyCount"] == 5
    stranger.put_object(Bucket=bucket, Key="from outside", Body=b"")
    s3.put_public_access_block(
        Bucket=bucket, PublicAccessBlockConfiguration={"IgnorePublicAcls": True, "BlockPublicAcls": True}
    )
    assert refusal(stranger.get_object, Bucket=bucket, Key="open") == DENIED
    assert refusal(stranger.list_objects_v2, Bucket=bucket) == DENIED
    assert refusal(s3.put_object, Bucket=bucket, Key="open", Body=b"", ACL="public-read") == DENIED
    s3.delete_public_access_block(Bucket=bucket)
    s3.put_bucket_acl(Bucket=bucket, ACL="private")
    rule = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls=rule)
    assert s3.get_bucket_ownership_controls(Bucket=bucket)["OwnershipControls"] == rule
    refused = refusal(s3.put_object, Bucket=bucket, Key="open", Body=b"", ACL="public-read")
    assert refused == (400, "AccessControlListNotSupported")


def test_grants_to_single_keys(cluster: Cluster, s3: Any, bucket: str) -> None:
    (other, id), (third, _) = guest(cluster, "grantee"), guest(cluster, "nobody")

    def grant(permission: str, to: str = id) -> dict[str, Any]:
        return {"Grantee": {"Type": "CanonicalUser", "ID": to}, "Permission": permission}

    def put(**what: Any) -> None:
        call = s3.put_object_acl if "Key" in what else s3.put_bucket_acl
        grants = what.pop("Grants")
        call(Bucket=bucket, **what, AccessControlPolicy={"Grants": grants, "Owner": {"ID": "x"}})

    s3.put_object(Bucket=bucket, Key="a", Body=b"1", GrantRead=f"id={id}")
    assert other.get_object(Bucket=bucket, Key="a")["Body"].read() == b"1"
    assert refusal(third.get_object, Bucket=bucket, Key="a") == DENIED
    assert refusal(other.get_object_acl, Bucket=bucket, Key="a") == DENIED
    assert refusal(other.put_object_acl, Bucket=bucket, Key="a", ACL="public-read") == DENIED
    put(Key="a", Grants=[grant("READ_ACP"), grant("WRITE_ACP")])
    assert refusal(other.get_object, Bucket=bucket, Key="a") == DENIED
    seen = other.get_object_acl(Bucket=bucket, Key="a")["Grants"]
    assert [(g["Grantee"]["ID"], g["Grantee"]["DisplayName"], g["Permission"]) for g in seen] == [
        (id, "grantee", "READ_ACP"),
        (id, "grantee", "WRITE_ACP"),
    ]
    other.put_object_acl(Bucket=bucket, Key="a", ACL="public-read")
    assert third.get_object(Bucket=bucket, Key="a")["Body"].read() == b"1"

    assert refusal(other.list_objects_v2, Bucket=bucket) == DENIED
    put(Grants=[grant("READ")])
    assert other.list_objects_v2(Bucket=bucket)["KeyCount"] == 1
    assert refusal(other.put_object, Bucket=bucket, Key="b", Body=b"2") == DENIED
    put(Grants=[grant("FULL_CONTROL")])
    other.put_object(Bucket=bucket, Key="b", Body=b"2")
    assert [g["Permission"] for g in other.get_bucket_acl(Bucket=bucket)["Grants"]] == ["FULL_CONTROL"]
    put(Grants=[])
    assert s3.get_bucket_acl(Bucket=bucket)["Grants"] == []
    assert refusal(other.list_objects_v2, Bucket=bucket) == DENIED
    with pytest.raises(ClientError) as error:
        put(Grants=[grant("READ", "GK000000000000")])
    assert error.value.response["Error"]["Code"] == "InvalidArgument"


def ask(cluster: Cluster, method: str, path: str, **headers: str) -> tuple[int, dict[str, str]]:
    request = urllib.request.Request(f"{cluster.s3['endpoints'][0]}{path}", method=method)
    for name, value in headers.items():
        request.add_header(name.replace("_", "-"), value)
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, {name.lower(): value for name, value in answer.headers.items()}
    except urllib.error.HTTPError as error:
        return error.code, {name.lower(): value for name, value in error.headers.items()}


def test_pages_of_other_origins(cluster: Cluster, s3: Any, bucket: str) -> None:
    origin, path = "https://app.example.org", f"/{bucket}/a"
    wants = {"Origin": origin, "Access_Control_Request_Method": "PUT"}
    assert ask(cluster, "OPTIONS", path, **wants)[0] == 403
    rule = {
        "AllowedOrigins": [origin],
        "AllowedMethods": ["PUT", "GET"],
        "AllowedHeaders": ["content-*"],
        "ExposeHeaders": ["ETag"],
        "MaxAgeSeconds": 60,
    }
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [rule]
    status, headers = ask(cluster, "OPTIONS", path, **wants, Access_Control_Request_Headers="Content-Type")
    assert (status, headers["access-control-allow-origin"]) == (200, origin)
    assert headers["access-control-allow-headers"] == "content-type"
    assert headers["access-control-max-age"] == "60"
    assert ask(cluster, "OPTIONS", path, **wants, Access_Control_Request_Headers="x-other")[0] == 403
    assert ask(cluster, "OPTIONS", path)[0] == 400
    status, headers = ask(cluster, "GET", path, Origin=origin)
    assert (status, headers["access-control-allow-origin"]) == (403, origin), "a page sees why it is refused"
    assert "access-control-allow-origin" not in ask(cluster, "GET", path, Origin="https://other.test")[1]
    assert ask(cluster, "DELETE", path, **wants)[1]["access-control-allow-origin"] == origin, "the named method counts"
    s3.delete_bucket_cors(Bucket=bucket)
    assert "access-control-allow-origin" not in ask(cluster, "GET", path, Origin=origin)[1]


def sts(cluster: Cluster, credentials: dict[str, Any] | None = None, service: str = "sts") -> Any:
    """A client of the service, or of S3, with temporary credentials if they are given."""
    s3 = cluster.s3
    given = credentials or {"AccessKeyId": s3["access_key"], "SecretAccessKey": s3["secret_key"], "SessionToken": None}
    return boto3.client(
        service,
        endpoint_url=s3["endpoints"][0],
        region_name=s3["region"],
        aws_access_key_id=given["AccessKeyId"],
        aws_secret_access_key=given["SecretAccessKey"],
        aws_session_token=given["SessionToken"],
        config=Config(retries={"max_attempts": 1}, **({"s3": {"addressing_style": "path"}} if service == "s3" else {})),
    )


def test_temporary_credentials(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="table/a", Body=b"hay")
    s3.put_object(Bucket=bucket, Key="other", Body=b"secret")
    own = sts(cluster)
    assert cluster.s3["access_key"] in own.get_caller_identity()["Arn"]
    whole = sts(cluster, own.get_session_token(DurationSeconds=900)["Credentials"], "s3")
    assert whole.get_object(Bucket=bucket, Key="other")["Body"].read() == b"secret"
    policy = {"Version": "2012-10-17", "Statement": [statement(bucket, "s3:GetObject", "/table/*")]}
    del policy["Statement"][0]["Principal"]
    role = {"RoleArn": "arn:aws:iam::123456789012:role/tables", "RoleSessionName": "job"}
    vended = own.assume_role(**role, Policy=json.dumps(policy))["Credentials"]
    part = sts(cluster, vended, "s3")
    assert part.get_object(Bucket=bucket, Key="table/a")["Body"].read() == b"hay"
    assert refusal(part.get_object, Bucket=bucket, Key="other") == DENIED
    assert refusal(part.put_object, Bucket=bucket, Key="table/b", Body=b"") == DENIED
    forged = {**vended, "SessionToken": vended["SessionToken"][:-4] + "AAAA"}
    assert refusal(sts(cluster, forged, "s3").get_object, Bucket=bucket, Key="table/a")[0] in (400, 403)


def test_the_owner_that_is_expected(cluster: Cluster, s3: Any, bucket: str) -> None:
    owner = cluster.s3["access_key"]
    s3.put_object(Bucket=bucket, Key="a", Body=b"1", ExpectedBucketOwner=owner)
    assert refusal(s3.get_object, Bucket=bucket, Key="a", ExpectedBucketOwner="123456789012") == DENIED
