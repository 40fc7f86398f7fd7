"""Stateless gateways: pools, readiness and draining, alone and behind HAProxy and nginx."""

import collections
import contextlib
import json
import os
import pathlib
import shutil
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import Cluster, wait_for
from console_http import admin, fetch, sign_in
from links import Links
from pools import Pool, client_at, status_of
from ports import free_port
from proxies import load_balancer

CLIENTS = 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    own = Cluster(tmp_path_factory.mktemp("pools"), gateways=1).start()
    yield own
    own.stop()


@pytest.fixture
def pool(cluster: Cluster) -> Iterator[Pool]:
    with Pool(cluster, HAYLOFT_TRUSTED_PROXIES="127.0.0.1") as own:
        yield own


@contextlib.contextmanager
def traffic(cluster: Cluster, port: int) -> Iterator[list[Exception]]:
    """Writes and reads until the block ends. Yields the failures."""
    failures: list[Exception] = []
    stop = threading.Event()

    def work(s3: Any, size: int) -> int:
        rounds, name = 0, {"Bucket": cluster.s3["bucket"], "Key": str(size)}
        while not stop.wait(0.02):
            try:
                s3.put_object(**name, Body=(body := os.urandom(size)))
                assert s3.get_object(**name)["Body"].read() == body
                rounds += 1
            except (BotoCoreError, ClientError) as error:
                failures.append(error)
        return rounds

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(work, client_at(cluster, port), 100 + 200_000 * n) for n in range(CLIENTS)]
        try:
            yield failures
        finally:
            stop.set()
    print("requests:", 2 * sum(client.result() for client in clients))
    assert all(client.result() > 0 for client in clients)


def test_any_gateway_continues_what_another_began(cluster: Cluster, pool: Pool, bucket: str) -> None:
    first, name = pool.start(), {"Bucket": bucket, "Key": "index.html"}
    upload = {**name, "UploadId": first.s3().create_multipart_upload(**name)["UploadId"]}
    etag = first.s3().upload_part(**upload, PartNumber=1, Body=b"page")["ETag"]
    first.s3().put_bucket_website(Bucket=bucket, WebsiteConfiguration={"IndexDocument": {"Suffix": "index.html"}})
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    first.s3().put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    temporary = first.s3(service="sts").get_session_token()["Credentials"]
    token = admin(cluster, "CreateAdminToken", {"name": "shared", "scope": ["*"]})["secretToken"]
    session = fetch(f"{first.admin_url}/session", method="POST", body=json.dumps({"token": token}).encode())
    assert first.k2v().put("any", "item", b"old").status == 204
    seen = first.k2v().get("any", "item").token
    first.stop()

    second, third = pool.start(), pool.start()
    s3 = second.s3(
        aws_access_key_id=temporary["AccessKeyId"],
        aws_secret_access_key=temporary["SecretAccessKey"],
        aws_session_token=temporary["SessionToken"],
    )
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    page = urllib.request.Request(f"http://127.0.0.1:{third.ports['web']}/", headers={"Host": bucket})
    assert urllib.request.urlopen(page).read() == b"page"
    for cookie in (session.cookie, sign_in(cluster, token=token)):
        for url in (second.admin_url, cluster.info["admin"]["url"]):
            assert fetch(f"{url}/session", cookie).json()["signedIn"]
    assert not fetch(f"{second.admin_url}/session", session.cookie.partition(".")[0] + "..").json()["signedIn"]
    with ThreadPoolExecutor() as threads:
        query = {"causality_token": seen}
        poll = threads.submit(second.k2v().item, "GET", "any", "item", accept="application/octet-stream", query=query)
        third.k2v().put("any", "item", b"new", seen)
        assert poll.result().body == b"new"
    wait_for(lambda: pool.size() == 2, 10)


def test_a_stopping_gateway_fails_readiness_but_serves_and_ends_its_polls(pool: Pool) -> None:
    gateway = pool.start(HAYLOFT_SHUTDOWN_DELAY="6s")
    s3, k2v = gateway.s3(), gateway.k2v()
    k2v.put("stop", "item", b"value")
    with ThreadPoolExecutor() as threads:
        poll = threads.submit(k2v.item, "GET", "stop", "item", query={"causality_token": k2v.get("stop", "item").token})
        gateway.process.terminate()
        wait_for(lambda: status_of(gateway.ports["s3"], "/health/ready") == 503)
        assert [status_of(gateway.ports["admin"], path) for path in ("/health", "/health/live")] == [200, 200]
        assert s3.list_buckets()["ResponseMetadata"]["HTTPHeaders"]["connection"] == "close"
        assert poll.result().status == 304
    assert gateway.process.wait(30) == 0 and pool.size() == 0


def test_a_secret_that_cannot_work_is_named(pool: Pool, home: Cluster, closed_address: str) -> None:
    assert "incomplete" in pool.spawn(HAYLOFT_JOIN_TOKEN=pool.secret[:-20]).error()
    assert "not a pool's secret" in pool.spawn(HAYLOFT_JOIN_TOKEN=home.ctl("invite", "lyon")["token"]).error()
    assert "another cluster" in pool.spawn(HAYLOFT_STORAGE_PEERS=home.ctl("status")["nodes"][0]["addr"]).error()
    assert "HAYLOFT_JOIN_TOKEN" in pool.spawn(HAYLOFT_JOIN_TOKEN="").error()
    assert pool.secret[:40] not in pool.spawn(HAYLOFT_JOIN_TOKEN="", HAYLOFT_JOIN_TOKEN_FILE=pool.secret).error()
    assert "is in use" in pool.cluster.ctl("invite", pool.name, "--gateway", "--pool", *pool.key, check=False).stderr
    waiting = pool.spawn(HAYLOFT_STORAGE_PEERS=closed_address)
    wait_for(lambda: status_of(waiting.ports["admin"], "/health/live") == 200)
    assert fetch(f"{waiting.admin_url}/health/ready").body == b"not ready: no storage node is reachable\n"


def test_the_secret_is_read_as_kubernetes_mounts_it(pool: Pool, tmp_path: pathlib.Path) -> None:
    (tmp_path / "..data").mkdir()
    (tmp_path / "token").symlink_to("..data/token")
    (tmp_path / "token").write_text(pool.secret + "\n")
    (tmp_path / "token").chmod(0o644)
    assert pool.start(HAYLOFT_JOIN_TOKEN="", HAYLOFT_JOIN_TOKEN_FILE=str(tmp_path / "token")).s3().list_buckets()["Buckets"]


def check_starts(pool: Pool, count: int) -> None:
    cluster, tokens, roster = pool.cluster, [], pool.cluster.ctl("machines")["roster"]
    ports = {name: free_port() for name in ("admin", "k2v", "web")}
    for start in range(count):
        gateway = pool.spawn(ports, HAYLOFT_SHUTDOWN_DELAY="0s").ready()
        k2v = gateway.k2v()
        assert k2v.put(pool.name, "", b"%d" % start, k2v.get(pool.name, "").token).status == 204
        read = k2v.get(pool.name, "", "application/octet-stream")
        assert read.body == b"%d" % start
        tokens.append(len(read.token))
        (gateway.kill if start % 2 else gateway.stop)()
    assert min(tokens[-3:]) == tokens[4] and cluster.ctl("machines")["roster"] == roster
    wait_for(lambda: all(gateway["machine"] != pool.name for gateway in admin(cluster, "GetClusterTopology")["gateways"]))
    assert pool.name not in json.dumps(cluster.ctl("status"))


def test_starts_leave_nothing_behind(pool: Pool) -> None:
    check_starts(pool, 10)


def test_a_thousand_starts_leave_nothing_behind(pool: Pool) -> None:
    check_starts(pool, 1000)


@pytest.mark.parametrize("program", ["haproxy", "nginx"])
def test_scaling_and_a_new_secret_fail_no_request(
    program: str, cluster: Cluster, pool: Pool, tmp_path: pathlib.Path
) -> None:
    if not (shutil.which(program) or shutil.which(program, path="/usr/sbin")):
        pytest.skip(f"{program} is not installed")
    ports = [free_port() for _ in range(5)]
    gateways, forgotten = [pool.start(ports[0])], pool.start()
    with load_balancer(program, tmp_path, ports) as port, Pool(cluster, **pool.variables) as new:
        with traffic(cluster, port) as failures:
            gateways += [pool.start(port) for port in ports[1:]]
            for n in range(2):
                gateways[n].stop()
                gateways[n] = new.start(ports[n])
            with ThreadPoolExecutor() as threads:
                list(threads.map(lambda gateway: gateway.stop(), gateways[1:]))
            gateways[1] = new.start(ports[1])
            pool.remove()
            assert "revoked" in forgotten.error() and "revoked" in pool.spawn().error()
        assert failures == []
        with traffic(cluster, port) as failures:
            time.sleep(1)
            gateways[1].kill()
            time.sleep(3)
        assert len(failures) <= CLIENTS


def test_a_gateway_follows_nodes_that_move_and_stays_ready_without_a_quorum(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    addresses = [node["addr"] for node in cluster.ctl("status")["nodes"]]
    with Pool(cluster) as pool:
        gateway, (fixed, *moving) = pool.start(), cluster.processes("storage")
        for node in moving:
            config = pathlib.Path(cluster.info["config"][node["name"]])
            old = next(address for address in addresses if f'rpc_bind_addr = "{address}"' in config.read_text())
            config.write_text(config.read_text().replace(old, f"127.0.0.1:{free_port()}"))
            cluster.replace(node)
        later = pool.start()
        time.sleep(7)  # One gossip interval.
        cluster.kill(fixed)
        for own in (gateway, later):
            own.s3().put_object(Bucket=cluster.s3["bucket"], Key="moved", Body=b"")
        cluster.kill(moving[0])
        wait_for(lambda: status_of(gateway.ports["admin"], "/health") == 503)
        assert status_of(gateway.ports["s3"], "/health/ready") == 200


def test_a_gateway_without_a_zone_reads_from_the_nearest_node(own_cluster: Cluster) -> None:
    chunks: collections.Counter[str] = collections.Counter()
    far: set[str] = set()

    class DistantLinks(Links):
        def wait(self, a: str, b: str) -> None:
            chunks[a] += 1
            time.sleep(0.1 if a in far else 0)

    own_cluster.options |= {"fronts": True, "gateways": 1}
    DistantLinks(own_cluster.dir / "data")
    # Different objects, because a repeated read comes from the gateway's cache.
    bucket, bodies = own_cluster.start().s3["bucket"], {f"near{n}": os.urandom(1 << 20) for n in range(20)}
    for key, body in bodies.items():
        own_cluster.client().put_object(Bucket=bucket, Key=key, Body=body)
    *others, near = (node["name"] for node in own_cluster.processes("storage"))
    with Pool(own_cluster) as pool:
        far.update(others)
        s3 = pool.start().s3()
        time.sleep(3)  # For all connections to open.
        chunks.clear()
        for key, body in bodies.items():
            assert s3.get_object(Bucket=bucket, Key=key)["Body"].read() == body
        assert chunks[near] > (10 << 20) // 65536, chunks
