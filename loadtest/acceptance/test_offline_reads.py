"""A site that is cut off reads buckets with offline reads from its own copy. The links drop traffic silently."""

import dataclasses
import http.client
import os
import pathlib
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import boto3
import pytest
import shares
from botocore.config import Config
from botocore.exceptions import ClientError, ReadTimeoutError
from conftest import AWS, Cluster, contents, has_ended, run, wait_for
from links import Links
from ports import free_port
from shares import CODED, MIB, Json, Stored, put

STALE = "x-hayloft-stale"
ONCE = {"total_max_attempts": 1}


@dataclasses.dataclass
class Site:
    """The first zone of a cluster, with its gateway and its storage node."""

    cluster: Cluster
    links: Links

    def processes(self) -> list[Json]:
        return [process for process in self.cluster.info["processes"] if process["zone"] == "zone1"]

    def cut_off(self) -> None:
        self.links.cut_off("zone1", self.cluster.info["processes"])

    def power_cycle(self) -> None:
        for process in self.processes():
            self.cluster.kill(process)
        for process in self.processes():
            wait_for(lambda process=process: has_ended(process["pid"]))
            self.log_file(process).unlink(missing_ok=True)
            self.cluster.restart(process)
        for process in self.processes():
            wait_for(lambda process=process: " is up" in self.log(process))

    def log_file(self, process: Json) -> pathlib.Path:
        return self.cluster.dir / f"{process['name']}.restarted.log"

    def log(self, process: Json) -> str:
        """The output since the last `power_cycle`."""
        return self.log_file(process).read_text()

    def client(self, key: Json | None = None) -> Any:
        """A client that does not retry, so that no failure is hidden."""
        s3 = self.cluster.s3
        return boto3.client(
            "s3",
            endpoint_url=s3["endpoints"][0],
            region_name=s3["region"],
            aws_access_key_id=key["accessKeyId"] if key else s3["access_key"],
            aws_secret_access_key=key["secretAccessKey"] if key else s3["secret_key"],
            config=Config(retries=ONCE, s3={"addressing_style": "path"}),
        )

    def allow_offline_reads(self, bucket: str) -> None:
        assert self.cluster.ctl("bucket", "set-offline-reads", bucket, "on")["offlineReads"] is True
        time.sleep(1.5)  # The write reaches the third replica, and gateways refresh their caches.


@pytest.fixture
def site(tmp_path: pathlib.Path) -> Iterator[Site]:
    """Not started yet, so that a test can add options."""
    cluster = Cluster(tmp_path, fronts=True)
    site = Site(cluster, Links(tmp_path / "data"))
    yield site
    site.links.heal()
    cluster.stop()


def is_stale(response: Json) -> bool:
    return bool(response["ResponseMetadata"]["HTTPHeaders"].get(STALE) == "true")


def refusal(status: int, call: Callable[..., object], **arguments: Any) -> Json:
    with pytest.raises(ClientError) as failure:
        call(**arguments)
    response: Json = failure.value.response
    assert response["ResponseMetadata"]["HTTPStatusCode"] == status, response
    return response


@contextmanager
def within(seconds: float) -> Iterator[None]:
    began = time.monotonic()
    yield
    assert time.monotonic() - began < seconds


def check_reads(s3: Any, objects: list[Stored]) -> None:
    """`objects` are all that the bucket `dev` has."""
    for stored in objects:
        stored.check(s3)
        assert is_stale(s3.head_object(**stored.request))
    listing = s3.list_objects_v2(Bucket="dev")
    assert is_stale(listing)
    assert [entry["Key"] for entry in listing["Contents"]] == sorted(stored.request["Key"] for stored in objects)
    assert is_stale(s3.head_bucket(Bucket="dev")) and is_stale(s3.get_bucket_location(Bucket="dev"))
    assert is_stale(refusal(404, s3.get_object, Bucket="dev", Key="missing"))


def test_reads_continue_and_writes_fail_also_after_a_power_cut(site: Site) -> None:
    cluster = site.cluster.start()
    s3 = site.client()
    s3.create_bucket(Bucket="strict")
    strict = put(s3, "secret", 100, "strict")
    s3.put_bucket_versioning(Bucket="dev", VersioningConfiguration={"Status": "Enabled"})
    first = s3.put_object(Bucket="dev", Key="inline", Body=b"first")["VersionId"]
    objects = [put(s3, "inline", 100), put(s3, "a/block", 100_000), shares.put_in_parts(s3, "b/parts")]
    put(s3, "gone/deleted", 10)
    s3.delete_object(Bucket="dev", Key="gone/deleted")
    cluster.ctl("bucket", "set-monotonic-reads", "dev", "on")
    for bucket in ("dev", "strict"):
        cluster.ctl("bucket", "alias", bucket, f"my-{bucket}", "--local", cluster.s3["access_key"])
    assert cluster.ctl("bucket", "info", "dev")["offlineReads"] is False
    site.allow_offline_reads("dev")
    assert not is_stale(s3.head_object(Bucket="dev", Key="inline"))
    strict.check(s3)

    def check_outage() -> None:
        with within(10):
            check_reads(s3, objects)
        assert s3.get_object(Bucket="dev", Key="inline", VersionId=first)["Body"].read() == b"first"
        versions = s3.list_object_versions(Bucket="dev")
        assert (len(versions["Versions"]), len(versions["DeleteMarkers"])) == (5, 1)
        folders = s3.list_objects(Bucket="dev", Delimiter="/")["CommonPrefixes"]
        assert [folder["Prefix"] for folder in folders] == ["a/", "b/"]
        etag = s3.head_object(Bucket="my-dev", Key="inline")["ETag"]
        assert is_stale(refusal(304, s3.get_object, Bucket="dev", Key="inline", IfNoneMatch=etag))
        assert is_stale(refusal(412, s3.get_object, Bucket="dev", Key="inline", IfMatch='"other"'))
        with within(5):
            assert "read-only" in refusal(503, s3.put_object, Bucket="dev", Key="new", Body=b"x")["Error"]["Message"]
            refusal(503, s3.delete_object, Bucket="dev", Key="inline")
            # The body is announced and never sent.
            upload = http.client.HTTPConnection(cluster.s3["endpoints"][0].removeprefix("http://"), timeout=5)
            upload.request("PUT", "/dev/large", headers={"Content-Length": str(1 << 30)})
            assert upload.getresponse().status == 503
        for name in ("strict", "my-strict", "no-such-bucket"):
            assert not is_stale(refusal(503, s3.get_object, Bucket=name, Key="secret"))

    site.cut_off()
    with within(8):
        assert is_stale(s3.head_object(Bucket="dev", Key="inline"))
    check_outage()
    site.power_cycle()
    with within(15):
        assert is_stale(s3.head_object(Bucket="dev", Key="inline"))
    check_outage()

    site.links.heal()
    wait_for(lambda: not is_stale(s3.head_object(Bucket="dev", Key="inline")))
    refusal(404, s3.head_object, Bucket="dev", Key="new")
    put(s3, "new", 100).check(s3)
    assert cluster.ctl("bucket", "set-offline-reads", "dev", "off")["offlineReads"] is False


def test_revocation_and_deletion_take_effect_when_the_site_is_back(site: Site) -> None:
    cluster = site.cluster.start()
    key, other = cluster.ctl("key", "create", "guest"), cluster.ctl("key", "create", "other")
    cluster.ctl("bucket", "allow", "dev", "--read", "--write", "--key", "guest")
    s3, guest, outside = site.client(), site.client(key), cluster.client(1)
    deleted, kept = put(s3, "deleted", 100), put(s3, "kept", 100)
    site.allow_offline_reads("dev")
    site.cut_off()
    outside.delete_object(**deleted.request)
    admin = cluster.info["admin"]
    revoke = http.client.HTTPConnection(cluster.processes("gateway")[1]["admin_addr"], timeout=60)
    revoke.request("POST", f"/v2/DeleteKey?id={key['accessKeyId']}", headers={"Authorization": f"Bearer {admin['token']}"})
    assert revoke.getresponse().status == 200

    deleted.check(guest)
    refusal(503, guest.put_object, Bucket="dev", Key="new", Body=b"x")
    refusal(403, site.client(other).get_object, **kept.request)
    assert not is_stale(outside.head_object(**kept.request))

    site.links.heal()
    wait_for(lambda: not is_stale(s3.head_object(**kept.request)))
    refusal(403, guest.get_object, **kept.request)
    refusal(403, guest.put_object, Bucket="dev", Key="new", Body=b"x")
    for client in (s3, outside):
        refusal(404, client.head_object, **deleted.request)


def test_a_node_that_cannot_complete_its_last_uploads_serves_offline_reads(site: Site) -> None:
    site.cluster.start()
    s3 = site.client()
    earlier = put(s3, "earlier", 2 * MIB)
    site.allow_offline_reads("dev")
    impatient = site.cluster.client(retries=ONCE, read_timeout=0.5)
    # A checkpoint between the upload and the crash leaves nothing to recover, so this may take another attempt.
    for _ in range(4):
        put(s3, "last", 100_000)
        site.cut_off()
        # The node has not noticed the outage, so it stages this upload's row.
        with pytest.raises(ReadTimeoutError):
            put(impatient, "unfinished", 100_000)
        site.power_cycle()
        log = "".join(site.log(process) for process in site.processes())
        if "completing uploads that were in progress" in log:
            break
        site.links.heal()
        wait_for(lambda: not is_stale(s3.head_object(**earlier.request)))
    assert "completing uploads that were in progress" in log and "the uploads are complete" not in log
    earlier.check(s3)
    assert s3.list_objects_v2(Bucket="dev")["Contents"][0]["Key"] == "earlier"
    assert s3.list_object_versions(Bucket="dev")["Versions"][0]["Key"] == "earlier"
    refusal(404, s3.head_object, Bucket="dev", Key="unfinished")


def test_real_clients_restore_and_the_website_is_served(site: Site, tree: pathlib.Path, tmp_path: pathlib.Path) -> None:
    port, settings = free_port(), tmp_path / "web.toml"
    settings.write_text(f'[s3_web]\nbind_addr = "127.0.0.1:{port}"\n')
    site.cluster.options |= {"gateways": 1, "gateway-toml": settings}
    cluster = site.cluster.start()
    endpoint = cluster.s3["endpoints"][0]
    env = cluster.env() | {"RESTIC_PASSWORD": "secret", "RESTIC_REPOSITORY": f"s3:{endpoint}/dev/restic"}
    env |= {"RCLONE_CONFIG": os.devnull, "RCLONE_S3_PROVIDER": "Other", "RCLONE_S3_ENDPOINT": endpoint}
    env |= {"RCLONE_S3_ENV_AUTH": "true"}
    run(["restic", "--no-cache", "init"], env)
    run(["restic", "--no-cache", "backup", tree], env)
    run(["rclone", "copy", tree, ":s3:dev/tree"], env)
    site.client().put_object(Bucket="dev", Key="index.html", Body=b"home")
    cluster.ctl("bucket", "website", "dev", "--allow")
    site.allow_offline_reads("dev")
    site.cut_off()

    run([*AWS, "s3", "sync", "s3://dev/tree", tmp_path / "aws"], env)
    run(["rclone", "copy", "--retries", "1", ":s3:dev/tree", tmp_path / "rclone"], env)
    run(["restic", "--no-cache", "--no-lock", "restore", "latest", "--target", tmp_path / "restic"], env)
    for restored in (tmp_path / "aws", tmp_path / "rclone", f"{tmp_path}/restic{tree}"):
        assert contents(restored) == contents(tree), restored
    visit = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    visit.request("GET", "/", headers={"Host": "dev"})
    page = visit.getresponse()
    assert (page.status, page.getheader(STALE), page.read()) == (200, "true", b"home")


def test_coded_data_fails_with_the_reason(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, coding=True)
    s3 = cluster.client(retries=ONCE)
    cluster.ctl("bucket", "set-offline-reads", "dev", "on")
    coded, standard = put(s3, "coded", MIB, **CODED), put(s3, "standard", MIB)
    shares.wait_until_trimmed(cluster, MIB)
    for node in shares.members(cluster)[1:]:
        shares.stop(node)
    check = refusal(503, s3.get_object, **coded.request)
    assert "no reachable storage node has a whole copy" in check["Error"]["Message"]
    assert s3.head_object(**coded.request)["ContentLength"] == MIB
    standard.check(s3)
