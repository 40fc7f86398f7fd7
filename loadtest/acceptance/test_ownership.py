"""Object ownership, and the settings that CreateBucket takes."""

import json
import secrets
from typing import Any

from conftest import Cluster
from test_access import DENIED, guest, refusal, statement
from test_signatures import client

NO_ACLS = (400, "AccessControlListNotSupported")
ACL_IN_USE = (400, "InvalidBucketAclWithObjectOwnership")


def new_name() -> str:
    return f"test-{secrets.token_hex(6)}"


def open_bucket(s3: Any, ownership: str, *actions: str) -> str:
    name = new_name()
    s3.create_bucket(Bucket=name, ObjectOwnership=ownership)
    assert s3.get_bucket_ownership_controls(Bucket=name)["OwnershipControls"]["Rules"] == [{"ObjectOwnership": ownership}]
    statements = [statement(name, action, "/*") for action in actions]
    s3.put_bucket_policy(Bucket=name, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
    return name


def test_without_acls_only_the_owners_acl_is_accepted(cluster: Cluster, s3: Any) -> None:
    bucket, owner = open_bucket(s3, "BucketOwnerEnforced", "s3:*"), cluster.s3["access_key"]
    other, _ = guest(cluster, "uploader")
    where = {"Bucket": bucket, "Key": "a"}
    other.put_object(ACL="bucket-owner-full-control", **where)
    s3.put_object(GrantFullControl=f"id={owner}", **where)
    s3.copy_object(Bucket=bucket, Key="b", CopySource=where, ACL="bucket-owner-full-control")
    s3.create_multipart_upload(ACL="bucket-owner-full-control", **where)
    acl = other.get_object_acl(**where)
    assert [acl["Owner"]["ID"], *(grant["Grantee"]["ID"] for grant in acl["Grants"])] == [owner, owner]
    for name in ("private", "public-read", "bucket-owner-read"):
        assert refusal(s3.put_object, ACL=name, **where) == NO_ACLS
        assert refusal(s3.put_object_acl, ACL=name, **where) == NO_ACLS


def test_a_guest_hands_an_object_to_the_bucket_owner(cluster: Cluster, s3: Any) -> None:
    other, other_id = guest(cluster, "contributor")
    for ownership, owner in [("BucketOwnerPreferred", cluster.s3["access_key"]), ("ObjectWriter", other_id)]:
        actions = ("s3:PutObject", "s3:PutObjectAcl", "s3:GetObjectAcl", "s3:ListMultipartUploadParts")
        bucket = open_bucket(s3, ownership, *actions)
        other.put_object(Bucket=bucket, Key="a", ACL="bucket-owner-full-control")
        assert other.get_object_acl(Bucket=bucket, Key="a")["Owner"]["ID"] == owner
        upload = other.create_multipart_upload(Bucket=bucket, Key="b", ACL="bucket-owner-full-control")["UploadId"]
        assert other.list_parts(Bucket=bucket, Key="b", UploadId=upload)["Owner"]["ID"] == owner
        assert refusal(other.get_object, Bucket=bucket, Key="a") == DENIED, "the policy allows no reads"


def test_acls_are_not_disabled_while_the_bucket_has_one(s3: Any) -> None:
    name, enforced = new_name(), {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    assert refusal(s3.create_bucket, Bucket=name, ACL="public-read", ObjectOwnership="BucketOwnerEnforced") == ACL_IN_USE
    assert refusal(s3.create_bucket, Bucket=name, ObjectOwnership="Nobody") == (400, "InvalidArgument")
    s3.create_bucket(Bucket=name, ACL="public-read", ObjectOwnership="ObjectWriter")
    s3.put_object(Bucket=name, Key="a", ACL="public-read")
    assert refusal(s3.put_bucket_ownership_controls, Bucket=name, OwnershipControls=enforced) == ACL_IN_USE
    s3.put_bucket_acl(Bucket=name, ACL="private")
    s3.put_bucket_ownership_controls(Bucket=name, OwnershipControls=enforced)
    assert [grant["Permission"] for grant in s3.get_object_acl(Bucket=name, Key="a")["Grants"]] == ["FULL_CONTROL"]


def test_a_bucket_is_created_with_tags(s3: Any) -> None:
    name, tags = new_name(), [{"Key": "team", "Value": "web"}]
    assert refusal(s3.create_bucket, Bucket=name, CreateBucketConfiguration={"Tags": tags * 2}) == (400, "InvalidTag")
    s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "eu-west-1", "Tags": tags})
    assert s3.get_bucket_tagging(Bucket=name)["TagSet"] == tags


def test_an_own_bucket_can_be_created_again_in_us_east_1(cluster: Cluster, s3: Any, bucket: str) -> None:
    legacy, owned = client(cluster), (409, "BucketAlreadyOwnedByYou")
    s3.put_object(Bucket=bucket, Key="a")
    legacy.create_bucket(Bucket=bucket)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 1
    assert refusal(s3.create_bucket, Bucket=bucket) == owned
    assert refusal(legacy.create_bucket, Bucket=bucket, ObjectLockEnabledForBucket=True) == owned
    s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    assert refusal(legacy.create_bucket, Bucket=bucket) == owned, "success would promise a private bucket"
