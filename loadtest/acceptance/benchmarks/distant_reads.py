"""The bytes that other homes send for reads through Hayloft's and Garage's gateways, and the time of those reads.

Each group of reads runs in a process of this module, on the host of its gateway.
"""

import concurrent.futures
import contextlib
import io
import json
import os
import pathlib
import random
import statistics
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace

from .clusters import BenchmarkError, Endpoint, Json, distant, run
from .home_links import STORES, traffic
from .measure import Plan

MIB = 1 << 20
RANGE = 64 << 10
# The gateway of each group of reads, and the homes whose traffic counts.
PLACES = {"apps": ("10.213.0.4", (0, 1, 2)), "home1": ("10.213.0.1", (1, 2))}
# Background copies of the uploads have ended when the homes send less than this in a second.
IDLE_BYTES = 20_000


class Reads:
    """Reads through one gateway."""

    def __init__(self, endpoint: Endpoint, homes: Sequence[int], smoke: bool) -> None:
        self.endpoint, self.homes, self.smoke = endpoint, homes, smoke
        self.s3 = endpoint.s3_client(max_pool_connections=32, request_checksum_calculation="when_required")

    def sent(self) -> int:
        by_home = traffic().sent
        return sum(by_home[home] for home in self.homes)

    def settle(self) -> None:
        quiet = 0
        for _ in range(300):
            before = self.sent()
            time.sleep(1)
            quiet = quiet + 1 if self.sent() - before < IDLE_BYTES else 0
            if quiet == 2:
                return
        raise BenchmarkError("the links did not become idle")

    def cost(self, read: Callable[[int], object], times: int = 1, per: int = 1) -> Json:
        """The mean bytes and the median time of `times` reads, of which each has `per` items."""
        self.settle()
        before, seconds = self.sent(), []
        for number in range(times):
            began = time.monotonic()
            read(number)
            seconds.append(time.monotonic() - began)
        time.sleep(0.5)
        return {"bytes": (self.sent() - before) / times / per, "ms": 1000 * statistics.median(seconds)}

    def put(self, key: str, body: bytes) -> str:
        return str(self.s3.put_object(Bucket=self.endpoint.bucket, Key=key, Body=body)["ETag"])

    def get(self, key: str, expected: bytes, **options: str) -> None:
        if self.s3.get_object(Bucket=self.endpoint.bucket, Key=key, **options)["Body"].read() != expected:
            raise BenchmarkError(f"{key} was read with wrong bytes")

    def head(self, key: str) -> None:
        self.s3.head_object(Bucket=self.endpoint.bucket, Key=key)

    def not_modified(self, key: str, etag: str) -> None:
        with contextlib.suppress(self.s3.exceptions.ClientError):
            self.s3.get_object(Bucket=self.endpoint.bucket, Key=key, IfNoneMatch=etag)
            raise BenchmarkError("a conditional GET returned the object")

    def anonymous(self, key: str) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(urllib.error.HTTPError):
            opener.open(f"{self.endpoint.url}/{self.endpoint.bucket}/{key}", timeout=30)
            raise BenchmarkError("an anonymous GET returned the object")

    def column(self) -> Json:
        """One of 40 columns, from a Snappy file of about 20 MB in 20 row groups."""
        import pyarrow as pa
        from pyarrow import fs, parquet

        rows, numbers = 6_000 if self.smoke else 60_000, random.Random(1)
        table = pa.table({f"c{n}": [numbers.lognormvariate(3, 1) for _ in range(rows)] for n in range(40)})
        file = io.BytesIO()
        parquet.write_table(table, file, compression="snappy", row_group_size=3_000, use_dictionary=False)
        self.put("table.parquet", file.getvalue())
        s3 = self.endpoint
        store = fs.S3FileSystem(
            access_key=s3.access_key, secret_key=s3.secret_key, region=s3.region, endpoint_override=s3.url
        )

        def read(_: int) -> None:
            if parquet.read_table(f"{s3.bucket}/table.parquet", columns=["c7"], filesystem=store)["c7"] != table["c7"]:
                raise BenchmarkError("the column was read with wrong values")

        return self.cost(read)

    def beside_an_application(self) -> Json:
        hot, video = os.urandom(MIB), os.urandom(MIB if self.smoke else 8 * MIB)
        etag = self.put("hot", hot)
        self.put("video", video)

        def crowd(_: int) -> None:
            with concurrent.futures.ThreadPoolExecutor(32) as pool:
                list(pool.map(lambda _: self.get("hot", hot), range(32)))

        def next_range(number: int) -> None:
            start = number * RANGE
            self.get("video", video[start : start + RANGE], Range=f"bytes={start}-{start + RANGE - 1}")

        return {
            "head": self.cost(lambda _: self.head("hot"), 20),
            "not_modified": self.cost(lambda _: self.not_modified("hot", etag), 20),
            "anonymous": self.cost(lambda _: self.anonymous("hot"), 20),
            "crowd": self.cost(crowd),
            "again": self.cost(lambda _: self.get("hot", hot), 20),
            "ranges": self.cost(next_range, len(video) // RANGE),
            "column": self.column(),
        }

    def beside_a_copy(self) -> Json:
        thumbnail, keys = os.urandom(16_000), 100 if self.smoke else 1000
        with concurrent.futures.ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda n: self.put(f"library/IMG_{n:07}.jpg", b"x"), range(keys)))
            list(pool.map(lambda n: self.put(f"thumbnails/{n}", b"%03d" % n + thumbnail), range(100)))

        def listing(_: int) -> None:
            if self.s3.list_objects_v2(Bucket=self.endpoint.bucket, Prefix="library/")["KeyCount"] != keys:
                raise BenchmarkError("the listing is incomplete")

        return {
            "small_head": self.cost(lambda n: self.head(f"thumbnails/{n}"), 50),
            "small_get": self.cost(lambda n: self.get(f"thumbnails/{50 + n}", b"%03d" % (50 + n) + thumbnail), 50),
            "listing": self.cost(listing, 5, per=keys),
        }


def distant_reads(plan: Plan) -> Json:
    results: Json = {store: {} for store in STORES}
    for store in STORES:
        work = plan.work / store
        work.mkdir()
        with distant(work, "--topology", pathlib.Path(__file__).with_suffix(".toml"), *plan.wan_options, store=store) as s3:
            for host, (address, _) in PLACES.items():
                endpoint = json.dumps(asdict(replace(s3, url=s3.url.replace("10.213.0.1", address), host=host)))
                client = ["ip", "netns", "exec", f"hlw-{host}", "env", "no_proxy=*", sys.executable, "-m", __name__]
                results[store] |= json.loads(run(*client, endpoint, int(plan.smoke)))
    return results


def main() -> None:
    endpoint = Endpoint(**json.loads(sys.argv[1]))
    reads = Reads(endpoint, PLACES[str(endpoint.host)][1], smoke=sys.argv[2] == "1")
    print(json.dumps(reads.beside_an_application() if endpoint.host == "apps" else reads.beside_a_copy()))


if __name__ == "__main__":
    main()
