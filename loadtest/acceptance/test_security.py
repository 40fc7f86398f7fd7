"""The "Cannot" column of the security page: its links to tests, and the claims that belong to no single feature."""

import datetime
import os
import re
import urllib.error
import urllib.request

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from conftest import ROOT, Cluster
from test_admin import call, done

PAGE = ROOT / "deploy/docs/security.md"
TEST_LINK = re.compile(r'\]\(([^)\s]+) "(\w+)"\)')


def has_test(path: str, name: str) -> bool:
    file = PAGE.parent / path
    definition = rf"^def (?=test_){name}\(|#\[(tokio::)?test\b.*\s+(async )?fn {name}\("
    return file.is_file() and bool(re.search(definition, file.read_text(), re.MULTILINE))


def test_each_cannot_cell_names_a_test_that_exists() -> None:
    page = PAGE.read_text()
    table = re.search(r"\| Cannot \|\n.*\n((?:\|.*\n)+)", page)
    assert table, 'the page has no table whose last column is "Cannot"'
    cells = [row.split("|")[-2] for row in table[1].splitlines()]
    assert [cell for cell in cells if not TEST_LINK.search(cell)] == [], 'add a link: [claim](file "test_name")'
    assert [link for link in TEST_LINK.findall(page) if not has_test(*link)] == []


def test_an_access_key_does_not_open_the_admin_api(home: Cluster) -> None:
    key, secret = home.s3["access_key"], home.s3["secret_key"]
    done(home, "ListKeys")
    for token in (key, secret, f"{key}.{secret}", f"{key}:{secret}"):
        assert call(home, "ListKeys", token=token)[0] == 403
    signed = AWSRequest("GET", f"{home.info['admin']['url']}/v2/ListKeys")
    S3SigV4Auth(Credentials(key, secret), "s3", "hayloft").add_auth(signed)
    for headers in (dict(signed.headers), {}):
        with pytest.raises(urllib.error.HTTPError, match=r"40[13]"):
            urllib.request.urlopen(urllib.request.Request(signed.url, headers=headers), timeout=30)


def test_an_admin_token_deletes_no_version_under_compliance_retention(home: Cluster) -> None:
    # The token can give a key every right, as the bucket's owner has here.
    s3, body = home.client(), os.urandom(40_000)
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=2)
    put = s3.put_object(Bucket="vault", Key="deed", Body=body, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)
    version = {"Bucket": "vault", "Key": "deed", "VersionId": put["VersionId"]}
    for mode, end in [("GOVERNANCE", until), ("COMPLIANCE", until - datetime.timedelta(days=1))]:
        weaker = {"Mode": mode, "RetainUntilDate": end}
        with pytest.raises(ClientError, match="AccessDenied"):
            s3.put_object_retention(**version, Retention=weaker, BypassGovernanceRetention=True)
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.delete_object(**version, BypassGovernanceRetention=True)
    with pytest.raises(ClientError, match="InvalidBucketState"):
        s3.put_bucket_versioning(Bucket="vault", VersioningConfiguration={"Status": "Suspended"})

    bucket = done(home, "GetBucketInfo?globalAlias=vault")["id"]
    assert call(home, f"DeleteBucket?id={bucket}", {})[1]["code"] == "BucketNotEmpty"
    (stored,) = done(home, f"InspectObject?bucketId={bucket}&key=deed")["versions"]
    _, refusal = call(home, "PurgeBlocks?node=*", [block["hash"] for block in stored["blocks"]])
    assert "nothing was purged" in refusal["message"]
    for setting in ("object-lock", "versioning"):
        assert "Object Lock" in home.ctl("bucket", "unset", "vault", setting, check=False).stderr
    s3.put_object(Bucket="vault", Key="deed", Body=b"overwritten")
    s3.delete_object(Bucket="vault", Key="deed")
    assert s3.get_object(**version)["Body"].read() == body
