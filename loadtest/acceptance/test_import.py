"""`hayloft import`, from the real programs of other stores."""

import pathlib
from collections.abc import Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from old_stores import STORES, Garage, Minio, allowed_requests, client, policy, statement
from test_origin import ODD, keys

pytestmark = pytest.mark.skipif(not STORES, reason="HAYLOFT_STORES names no folder with other stores: loadtest/stores.sh")


@pytest.fixture
def home(own_cluster: Cluster) -> Iterator[Cluster]:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    yield own_cluster.start()


def as_before(home: Cluster, key: str, secret: str) -> Any:
    """An application that only got another address."""
    return client({**home.s3, "access_key": key, "secret_key": secret})


def wait_until_filled(home: Cluster, bucket: str) -> None:
    wait_for(lambda: home.ctl("bucket", "origin", "status", bucket)["filled"], timeout=120)
    compared = home.ctl("bucket", "origin", "verify", bucket)
    assert (compared["missing"], compared["different"]) == ([], [])
    home.ctl("bucket", "origin", "remove", bucket, "--yes")


def test_garage_with_all_that_it_holds(home: Cluster, tmp_path: pathlib.Path) -> None:
    garage = Garage(tmp_path / "garage")
    try:
        there = garage.client()
        for key in ODD:
            there.put_object(Bucket="photos", Key=key, Body=key.encode(), Metadata={"a": "1"})
        garage.ctl("bucket", "create", "site")
        garage.ctl("bucket", "website", "--allow", "site")
        garage.ctl("bucket", "set-quotas", "photos", "--max-size", "1GiB")
        garage.ctl("bucket", "alias", "photos", "pictures")
        token = tmp_path / "token"
        token.write_text(garage.token)
        token.chmod(0o600)
        store = ["--url", garage.admin, "--token-file", str(token), "--fill-from", garage.s3["endpoints"][0]]
        command = ["import", "garage", *store, "--region", "garage"]
        planned = home.ctl(*command)
        assert (planned["keys"], planned["buckets"], len(planned["left"])) == (1, 2, 1)
        assert "site is not filled" in planned["left"][0]
        assert "photos" not in str(home.ctl("bucket", "list")), "it was only shown"
        # The site has no key that could read it there.
        done = home.ctl(*command, "--yes", check=False)
        assert done.returncode != 0 and "site is not filled" in done.stderr
        here = as_before(home, garage.s3["access_key"], garage.s3["secret_key"])
        assert keys(here, "pictures") == keys(there, "photos")
        wait_until_filled(home, "photos")
        assert here.get_object(Bucket="photos", Key=ODD[0])["Metadata"] == {"a": "1"}
        photos, site = (home.ctl("bucket", "info", name) for name in ("photos", "site"))
        assert photos["quotas"]["maxSize"] == 1 << 30 and site["websiteAccess"]
    finally:
        garage.stop()


def test_minio_with_users_groups_and_settings(home: Cluster, tmp_path: pathlib.Path) -> None:
    minio = Minio(tmp_path / "minio")
    mc = minio.mc
    try:
        there = minio.client()
        for bucket in ("photos", "logs"):
            there.create_bucket(Bucket=bucket)
            there.put_object(Bucket=bucket, Key="a", Body=bucket.encode())
        for user in ("anna", "ben", "cleo"):
            mc("admin", "user", "add", "old", user, f"secret-of-{user}")
        mc("admin", "policy", "create", "old", "photos", policy(statement("Allow", "s3:*", "photos", "photos/*")))
        mc("admin", "policy", "attach", "old", "photos", "--user", "anna")
        mc("admin", "policy", "attach", "old", "readonly", "--user", "ben")
        mc("admin", "group", "add", "old", "staff", "cleo")
        mc("admin", "policy", "attach", "old", "readwrite", "--group", "staff")
        mc("quota", "set", "old/logs", "--size", "1GiB")
        mc("tag", "set", "old/logs", "a=b")
        mc("version", "enable", "old/logs")
        mc("ilm", "rule", "add", "old/logs", "--expire-days", "30")
        store = ["--fill-from", minio.s3["endpoints"][0]]
        found = home.ctl("import", "minio", minio.export(), *store, "--yes")
        assert found == {"keys": 3, "buckets": 2, "left": [], "problems": []}
        anna, ben, cleo = (as_before(home, user, f"secret-of-{user}") for user in ("anna", "ben", "cleo"))
        assert anna.get_object(Bucket="photos", Key="a")["Body"].read() == b"photos"
        assert ben.get_object(Bucket="logs", Key="a")["Body"].read() == b"logs"
        for user, bucket in ((anna, "logs"), (ben, "photos")):
            with pytest.raises(ClientError, match="AccessDenied"):
                user.put_object(Bucket=bucket, Key="b", Body=b"")
        cleo.put_object(Bucket="logs", Key="b", Body=b"")
        wait_until_filled(home, "photos")
        settings = home.ctl("bucket", "info", "logs")["settings"]
        assert settings["lifecycle"]["Rule"][0]["Expiration"] == {"Days": 30}
        assert settings["tagging"]["TagSet"]["Tag"] == [{"Key": "a", "Value": "b"}]
        assert cleo.get_bucket_versioning(Bucket="logs")["Status"] == "Enabled"
    finally:
        minio.stop()


def test_minio_and_hayloft_authorize_the_same_requests(home: Cluster, tmp_path: pathlib.Path) -> None:
    objects = ("a", "kid/a", "kid/private/a")
    everything = statement("Allow", "s3:*", "photos", "photos/*")
    listing = statement("Allow", "s3:ListBucket", "photos", Condition={"StringLike": {"s3:prefix": ["kid/*"]}})
    users = {
        "kid": [statement("Allow", "s3:*", "photos/${aws:username}/*"), listing],
        "folder": [statement("Allow", "s3:*", "photos/kid/*")],
        "objects": [statement("Allow", "s3:*", "photos/*")],
        "bucket": [statement("Allow", "s3:*", "photos")],
        "wildcard": [statement("Allow", "s3:Get* s3:List*", "pho*")],
        "versions": [statement("Allow", "s3:GetObjectVersion", "photos/*")],
        "uploader": [statement("Allow", "s3:PutObject", "*/private/*")],
        "denied": [everything, statement("Deny", "s3:*", "photos/kid/private/*")],
        "unlisted": [everything, statement("Deny", "s3:ListBucket s3:DeleteObject", "photos/*")],
        "remote": [{**everything, "Condition": {"IpAddress": {"aws:SourceIp": ["192.0.2.0/24"]}}}],
    }
    services = {
        "inherits": ("kid", None),
        "wider": ("denied", statement("Allow", "s3:*", "*")),
        "narrower": ("folder", statement("Allow", "s3:GetObject", "photos/kid/private/*")),
        "of-root": ("minio-root", statement("Allow", "s3:GetObject", "*")),
    }
    minio = Minio(tmp_path / "minio")
    try:
        minio.client().create_bucket(Bucket="photos")
        for name in objects:
            minio.client().put_object(Bucket="photos", Key=name, Body=b"x")
        for name, statements in users.items():
            minio.mc("admin", "user", "add", "old", name, "long-secret")
            minio.mc("admin", "policy", "create", "old", name, policy(*statements))
            minio.mc("admin", "policy", "attach", "old", name, "--user", name)
        for name, (parent, own) in services.items():
            options = ["--access-key", name, "--secret-key", "long-secret", *(["--policy", policy(own)] if own else [])]
            minio.mc("admin", "user", "svcacct", "add", "old", parent, *options)
        command = ["import", "minio", minio.export(), "--root-user", "minio-root", "--fill-from", minio.s3["endpoints"][0]]
        assert "not filled" not in str(home.ctl(*command)["left"])
        home.ctl(*command, "--yes")
        wait_until_filled(home, "photos")

        def allowed(s3: dict[str, Any]) -> dict[str, set[str]]:
            clients = {name: client({**s3, "access_key": name, "secret_key": "long-secret"}) for name in [*users, *services]}
            return {name: allowed_requests(one, "photos", objects) for name, one in clients.items()}

        here, there = allowed(home.s3), allowed(minio.s3)
        assert {name: here[name] - there[name] for name in here if here[name] - there[name]} == {}, "gained"
        assert {name: there[name] - here[name] for name in here if there[name] - here[name]} == {}, "lost"
    finally:
        minio.stop()
