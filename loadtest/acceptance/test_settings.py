"""Settings of buckets, and what is said of those that are not set: Terraform, Ansible and the AWS CLI read them all."""

import json
import subprocess
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import AWS, Cluster


def refusal(call: Any, **arguments: Any) -> tuple[int, str]:
    with pytest.raises(ClientError) as error:
        call(**arguments)
    answer = error.value.response
    return answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"]["Code"]


def test_tags_of_a_bucket(cluster: Cluster, bucket: str) -> None:
    one, two = cluster.client(0), cluster.client(1)
    assert refusal(one.get_bucket_tagging, Bucket=bucket) == (404, "NoSuchTagSet")
    tags = [{"Key": "team", "Value": " web"}, {"Key": "Größe", "Value": ""}]
    one.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": tags})
    assert two.get_bucket_tagging(Bucket=bucket)["TagSet"] == tags
    two.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": tags[:1]})
    assert one.get_bucket_tagging(Bucket=bucket)["TagSet"] == tags[:1]
    twice = {"TagSet": [tags[0], tags[0]]}
    assert refusal(one.put_bucket_tagging, Bucket=bucket, Tagging=twice) == (400, "InvalidTag")
    one.delete_bucket_tagging(Bucket=bucket)
    assert refusal(two.get_bucket_tagging, Bucket=bucket) == (404, "NoSuchTagSet")


def test_settings_that_can_only_be_as_they_are(s3: Any, bucket: str) -> None:
    owner = {"Payer": "BucketOwner"}
    assert s3.get_bucket_request_payment(Bucket=bucket)["Payer"] == "BucketOwner"
    s3.put_bucket_request_payment(Bucket=bucket, RequestPaymentConfiguration=owner)
    requester = {"Payer": "Requester"}
    refused = refusal(s3.put_bucket_request_payment, Bucket=bucket, RequestPaymentConfiguration=requester)
    assert refused == (501, "NotImplemented")
    assert "Status" not in s3.get_bucket_accelerate_configuration(Bucket=bucket)
    s3.put_bucket_accelerate_configuration(Bucket=bucket, AccelerateConfiguration={"Status": "Suspended"})
    assert s3.get_bucket_accelerate_configuration(Bucket=bucket)["Status"] == "Suspended"
    enabled = {"Status": "Enabled"}
    refused = refusal(s3.put_bucket_accelerate_configuration, Bucket=bucket, AccelerateConfiguration=enabled)
    assert refused == (501, "NotImplemented")


def test_what_is_not_set_is_said_as_s3_says_it(s3: Any, bucket: str) -> None:
    for name, code in {
        "bucket_cors": "NoSuchCORSConfiguration",
        "bucket_lifecycle_configuration": "NoSuchLifecycleConfiguration",
        "object_lock_configuration": "ObjectLockConfigurationNotFoundError",
        "bucket_ownership_controls": "OwnershipControlsNotFoundError",
        "bucket_policy": "NoSuchBucketPolicy",
        "public_access_block": "NoSuchPublicAccessBlockConfiguration",
        "bucket_replication": "ReplicationConfigurationNotFoundError",
        "bucket_website": "NoSuchWebsiteConfiguration",
    }.items():
        assert refusal(getattr(s3, f"get_{name}"), Bucket=bucket) == (404, code), name
    assert "LoggingEnabled" not in s3.get_bucket_logging(Bucket=bucket)
    assert set(s3.get_bucket_notification_configuration(Bucket=bucket)) == {"ResponseMetadata"}
    for name in ["cors", "encryption", "lifecycle", "policy", "replication", "website", "ownership_controls"]:
        getattr(s3, f"delete_bucket_{name}")(Bucket=bucket)


# What Terraform's provider for AWS reads of a bucket, and the one refusal of each that it takes for "not set".
READ_BY_TERRAFORM = {
    "policy": ("NoSuchBucketPolicy", ""),
    "acl": None,
    "cors": ("NoSuchCORSConfiguration", ""),
    "website": ("NoSuchWebsiteConfiguration", ""),
    "versioning": None,
    "accelerate_configuration": None,
    "request_payment": None,
    "logging": None,
    "lifecycle_configuration": ("NoSuchLifecycleConfiguration", ""),
    "replication": ("ReplicationConfigurationNotFoundError", ""),
    "encryption": ("ServerSideEncryptionConfigurationNotFoundError", "encryption configuration was not found"),
    "tagging": ("NoSuchTagSet", ""),
}


def read_by_terraform(s3: Any, bucket: str) -> set[str]:
    """Reads a bucket as the provider does; what is set of it."""
    found = set()
    for name, unset in READ_BY_TERRAFORM.items():
        try:
            answer = getattr(s3, f"get_bucket_{name}")(Bucket=bucket)
            found |= {name for _ in set(answer) - {"ResponseMetadata"}}
        except ClientError as error:
            refused = error.response["Error"]
            assert unset and refused["Code"] == unset[0] and unset[1] in refused["Message"], (name, refused)
    region = s3.head_bucket(Bucket=bucket)["ResponseMetadata"]["HTTPHeaders"]["x-amz-bucket-region"]
    assert region == s3.meta.region_name
    return found


def test_a_bucket_resource_of_terraform(s3: Any) -> None:
    """Made, read, changed and destroyed by the calls of the provider, which is not to be had from a package registry."""
    bucket = "made-by-terraform"
    s3.create_bucket(Bucket=bucket, CreateBucketConfiguration={"LocationConstraint": s3.meta.region_name})
    always = {"acl", "encryption", "request_payment"}
    assert read_by_terraform(s3, bucket) == always
    owned = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    blocked = dict.fromkeys(["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"], True)
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "log/"}, "Expiration": {"Days": 9}}
    s3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "by", "Value": "terraform"}]})
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls=owned)
    s3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=blocked)
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    # It waits until it reads what it wrote.
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [rule]
    assert s3.get_bucket_ownership_controls(Bucket=bucket)["OwnershipControls"] == owned
    assert s3.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"] == blocked
    assert read_by_terraform(s3, bucket) == always | {"tagging", "versioning", "lifecycle_configuration"}
    for body in [b"one", b"two"]:
        s3.put_object(Bucket=bucket, Key="a/file", Body=body, Tagging="by=terraform")
    assert refusal(s3.delete_bucket, Bucket=bucket) == (409, "BucketNotEmpty")
    versions = s3.list_object_versions(Bucket=bucket)["Versions"]
    doomed = [{"Key": version["Key"], "VersionId": version["VersionId"]} for version in versions]
    assert "Errors" not in s3.delete_objects(Bucket=bucket, Delete={"Objects": doomed, "Quiet": True})
    s3.delete_bucket(Bucket=bucket)
    assert refusal(s3.head_bucket, Bucket=bucket)[0] == 404


def test_a_bucket_is_emptied_by_its_versions(s3: Any, bucket: str) -> None:
    for number in range(7):
        s3.put_object(Bucket=bucket, Key=f"a/{number} +&", Body=b"x")
    seen = []
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket, PaginationConfig={"PageSize": 3}):
        versions = [{"Key": v["Key"], "VersionId": v["VersionId"]} for v in page["Versions"]]
        assert all(v["IsLatest"] for v in page["Versions"]) and "DeleteMarkers" not in page
        seen += versions
        s3.delete_objects(Bucket=bucket, Delete={"Objects": versions})
    assert seen == [{"Key": f"a/{number} +&", "VersionId": "null"} for number in range(7)]
    assert "Versions" not in s3.list_object_versions(Bucket=bucket)


def test_tags_of_an_object(s3: Any, bucket: str) -> None:
    assert refusal(s3.get_object_tagging, Bucket=bucket, Key="k") == (404, "NoSuchKey")
    s3.put_object(Bucket=bucket, Key="k", Body=b"x", Tagging="one=1&two=")
    found = s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"]
    assert found == [{"Key": "one", "Value": "1"}, {"Key": "two", "Value": ""}]
    tags = {"TagSet": [{"Key": "Größe", "Value": "b c"}]}
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging=tags)
    assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == tags["TagSet"]
    s3.delete_object_tagging(Bucket=bucket, Key="k")
    assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []


def test_the_command_line_sets_the_same(cluster: Cluster, s3: Any, bucket: str) -> None:
    tagging = {"TagSet": {"Tag": [{"Key": "team", "Value": "web"}]}}
    shown = cluster.ctl("bucket", "set", bucket, "tagging", json.dumps(tagging))
    assert shown["settings"] == {"tagging": tagging}
    assert s3.get_bucket_tagging(Bucket=bucket)["TagSet"] == [{"Key": "team", "Value": "web"}]
    reserved = '{"TagSet": {"Tag": [{"Key": "aws:x", "Value": ""}]}}'
    refused = cluster.ctl("bucket", "set", bucket, "tagging", reserved, check=False)
    assert refused.returncode != 0 and "aws:x" in refused.stderr
    assert "settings" not in cluster.ctl("bucket", "unset", bucket, "tagging")
    assert refusal(s3.get_bucket_tagging, Bucket=bucket) == (404, "NoSuchTagSet")


def test_the_aws_cli_reads_them(cluster: Cluster, bucket: str) -> None:
    def aws(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [*AWS, "--endpoint-url", cluster.s3["endpoints"][0], "s3api", *arguments]
        return subprocess.run(command, capture_output=True, text=True, env=cluster.env())

    assert "NoSuchTagSet" in aws("get-bucket-tagging", "--bucket", bucket).stderr
    tagged = aws("put-bucket-tagging", "--bucket", bucket, "--tagging", "TagSet=[{Key=team,Value=web}]")
    assert tagged.returncode == 0, tagged.stderr
    assert '"web"' in aws("get-bucket-tagging", "--bucket", bucket).stdout


def test_lifecycle_rules_keep_their_minimum_size_for_transitions(s3: Any, bucket: str) -> None:
    field, expiration = "TransitionDefaultMinimumObjectSize", {"Days": 1, "ExpiredObjectDeleteMarker": False}
    rules = {"Rules": [{"ID": "a", "Status": "Enabled", "Filter": {}, "Expiration": expiration}]}
    for sent in ({field: "varies_by_storage_class"}, {}):
        put = s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules, **sent)
        got = s3.get_bucket_lifecycle_configuration(Bucket=bucket)
        assert put[field] == got[field] == sent.get(field, "all_storage_classes_128K")
