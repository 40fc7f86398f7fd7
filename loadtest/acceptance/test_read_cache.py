"""What reads cost the other sites, counted on the wire, and that the gateway's cache never changes an answer."""

import concurrent.futures
import io
import os
import random
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from links import Links
from metrics import scrape
from pools import Instance, Pool

MIB = 1 << 20
SSE_C = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32}


@dataclass
class Homes:
    """Three zones with a copy each, and a pool in a fourth."""

    cluster: Cluster
    links: Links
    pool: Pool
    distant: Instance

    def name(self, key: str) -> dict[str, str]:
        return {"Bucket": self.cluster.s3["bucket"], "Key": key}

    def cost(self, action: Callable[[], object], receiver: str | None = None) -> int:
        """The bytes that other zones send to a gateway of the cluster, or else to the pool."""

        def sent() -> int:
            with self.links.changed:
                own = receiver and receiver.replace("gateway", "storage")
                return int(sum(n for (sender, to), n in self.links.sent.items() if to == receiver and sender != own))

        before = sent()
        action()
        time.sleep(0.3)
        return sent() - before


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Homes]:
    directory = tmp_path_factory.mktemp("homes")
    links, cluster = Links(directory / "data"), Cluster(directory, fronts=True, gateways=1)
    cluster.start()
    with Pool(cluster, HAYLOFT_ZONE="apps") as pool:
        yield Homes(cluster, links, pool, pool.start())
    cluster.stop()


def status_of(call: Callable[..., Any], **arguments: Any) -> int:
    with pytest.raises(ClientError) as failure:
        call(**arguments)
    return int(failure.value.response["ResponseMetadata"]["HTTPStatusCode"])


def test_an_object_crosses_the_link_once_and_is_never_stale(homes: Homes) -> None:
    s3, name, body = homes.distant.s3(), homes.name("hot"), os.urandom(3 * MIB)
    homes.cluster.client().put_object(**name, Body=body)

    def read(_: int = 0) -> None:
        assert s3.get_object(**name)["Body"].read() == body

    before = scrape(homes.distant.admin_url)["hayloft_cache_saved_bytes_total"]
    with concurrent.futures.ThreadPoolExecutor(8) as readers:
        assert 3 * MIB < homes.cost(lambda: list(readers.map(read, range(16)))) < 4 * MIB
    assert scrape(homes.distant.admin_url)["hayloft_cache_saved_bytes_total"] - before > 14 * len(body)
    body = os.urandom(3 * MIB)
    homes.cluster.client().put_object(**name, Body=body)
    read()
    homes.cluster.client().delete_object(**name)
    assert status_of(s3.get_object, **name) == 404


def test_a_read_without_a_body_fetches_no_block(homes: Homes) -> None:
    s3, name, secret = homes.distant.s3(), homes.name("private"), homes.name("secret")
    etag = homes.cluster.client().put_object(**name, Body=os.urandom(MIB))["ETag"]
    homes.cluster.client().put_object(**secret, Body=os.urandom(MIB), **SSE_C)

    def refused() -> None:
        assert status_of(s3.get_object, **name, IfNoneMatch=etag) == 304
        assert status_of(s3.get_object, **name, IfMatch='"other"') == 412
        assert status_of(s3.get_object, **secret) == 400
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(f"http://127.0.0.1:{homes.distant.ports['s3']}/{name['Bucket']}/private", timeout=20)

    assert homes.cost(refused) < 50_000
    assert homes.cost(lambda: s3.get_object(**name)["Body"].read()) > MIB


def test_a_cached_object_still_needs_its_customer_key(homes: Homes) -> None:
    s3, name, body = homes.distant.s3(), homes.name("customer"), os.urandom(MIB)
    s3.put_object(**name, Body=body, **SSE_C)
    assert s3.get_object(**name, **SSE_C)["Body"].read() == body
    assert status_of(s3.get_object, **name) == 400
    assert status_of(s3.get_object, **name, **SSE_C | {"SSECustomerKey": "x" * 32}) in (400, 403)
    assert homes.cost(lambda: s3.get_object(**name, **SSE_C)["Body"].read()) < 50_000


def test_ranges_of_a_compressed_object_fetch_only_their_frames(homes: Homes) -> None:
    noise, name, s3 = random.Random(1), homes.name("table"), homes.distant.s3()
    body = b"".join(noise.randbytes(3500) + bytes(596) for _ in range(4096))
    homes.cluster.client().upload_fileobj(io.BytesIO(body), **name)

    def seek() -> None:
        for at in [*range(5000, len(body), MIB), MIB - 1, len(body) - 1]:
            assert s3.get_object(**name, Range=f"bytes={at}-{at + 4095}")["Body"].read() == body[at : at + 4096]

    assert homes.cost(seek) < 18 * 40_000
    assert s3.get_object(**name)["Body"].read() == body


def test_a_scan_keeps_popular_objects_and_entries_expire(homes: Homes) -> None:
    gateway = homes.pool.start(HAYLOFT_CACHE_DATA_SIZE="16MiB", HAYLOFT_CACHE_DATA_MAX_AGE="20s")
    s3, popular, large, body = gateway.s3(), homes.name("popular"), homes.name("large"), os.urandom(32 * MIB)
    s3.put_object(**popular, Body=os.urandom(2 * MIB))
    s3.put_object(**large, Body=body)
    began = time.monotonic()
    for _ in range(2):
        s3.get_object(**popular)["Body"].read()
    for at in range(0, len(body), MIB // 4):
        assert s3.get_object(**large, Range=f"bytes={at}-{at + MIB // 4 - 1}")["Body"].read() == body[at : at + MIB // 4]
    cost = homes.cost(lambda: s3.get_object(**popular)["Body"].read())
    assert cost < MIB or time.monotonic() - began > 20
    assert 0 < scrape(gateway.admin_url)["hayloft_cache_used_bytes"] <= 16 * MIB
    wait_for(lambda: scrape(gateway.admin_url)["hayloft_cache_used_bytes"] == 0)
    gateway.kill()


def test_other_sites_only_confirm_listings_and_small_objects(homes: Homes) -> None:
    s3, bucket = homes.cluster.client(), homes.cluster.s3["bucket"]
    with concurrent.futures.ThreadPoolExecutor(8) as writers:
        list(writers.map(lambda n: s3.put_object(Bucket=bucket, Key=f"small/{n}", Body=os.urandom(16_000)), range(200)))

    def read() -> None:
        assert s3.list_objects_v2(Bucket=bucket, Prefix="small/")["KeyCount"] == 200
        assert all(len(s3.get_object(**homes.name(f"small/{n}"))["Body"].read()) == 16_000 for n in range(20))

    # Recent rows are sent in full, and a busy machine causes hedged requests.
    wait_for(lambda: homes.cost(read, "gateway1") < 15_000, timeout=20)
