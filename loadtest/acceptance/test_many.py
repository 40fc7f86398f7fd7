"""A key with very many versions, and rules for very many objects: what they cost others. Prints figures with `-s`."""

import concurrent.futures
import datetime
import http.client
import json
import os
import pathlib
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from conftest import Cluster, wait_for
from filling import fill

VERSIONS = int(os.environ.get("HAYLOFT_VERSIONS", "400"))
# Calls of each kind that are timed.
CALLS = max(10, VERSIONS // 50)
OBJECTS = int(os.environ.get("HAYLOFT_EXPIRE", "500"))


@pytest.fixture
def home(own_cluster: Cluster) -> Iterator[Cluster]:
    own_cluster.options["gateways"] = 1
    yield own_cluster.start()


def bucket_for_all(cluster: Cluster, name: str) -> http.client.HTTPConnection:
    """A new bucket in which strangers may do all: signing would take most of the time here."""
    s3 = cluster.client()
    s3.create_bucket(Bucket=name)
    resource = [f"arn:aws:s3:::{name}", f"arn:aws:s3:::{name}/*"]
    allow = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": resource}
    s3.put_bucket_policy(Bucket=name, Policy=json.dumps({"Version": "2012-10-17", "Statement": [allow]}))
    return http.client.HTTPConnection(urllib.parse.urlsplit(cluster.s3["endpoints"][0]).netloc, timeout=60)


def ask(server: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None) -> bytes:
    server.request(method, path, body=body)
    answer = server.getresponse()
    content = answer.read()
    assert answer.status in (200, 204), content
    return content


def cpu(cluster: Cluster) -> float:
    """Seconds of all servers so far."""
    fields = [pathlib.Path(f"/proc/{each['pid']}/stat").read_text().split() for each in cluster.info["processes"]]
    return sum(int(field[13]) + int(field[14]) for field in fields) / os.sysconf("SC_CLK_TCK")


def test_a_key_with_many_versions_is_as_quick_as_others(home: Cluster) -> None:
    """HAYLOFT_VERSIONS: how many."""
    server = bucket_for_all(home, "many")
    home.client().put_bucket_versioning(Bucket="many", VersioningConfiguration={"Status": "Enabled"})
    for key, count in {"few": 2, "many": VERSIONS}.items():
        for n in range(count):
            ask(server, "PUT", f"/many/{key}", b"%d" % n)
    calls: dict[str, Callable[[str], bytes]] = {
        "get": lambda key: ask(server, "GET", f"/many/{key}"),
        "list 10": lambda key: ask(server, "GET", f"/many?versions&prefix={key}&max-keys=10"),
        "put": lambda key: ask(server, "PUT", f"/many/{key}", b"new"),
    }
    for name, call in calls.items():
        for key in ("few", "many"):
            began, used = time.time(), cpu(home)
            for _ in range(CALLS):
                call(key)
            each = [(time.time() - began) / CALLS, (cpu(home) - used) / CALLS]
            print(f"{name} of {key}: {each[0] * 1e3:.2f} ms, {each[1] * 1e6:.0f} µs of CPU")
    assert ask(server, "GET", "/many/many") == b"new"
    versions = home.client().get_paginator("list_object_versions").paginate(Bucket="many", Prefix="many")
    assert sum(len(page["Versions"]) for page in versions) == VERSIONS + CALLS


def test_rules_for_many_objects_disturb_nobody(home: Cluster) -> None:
    """HAYLOFT_EXPIRE: how many. Of more than 20,000 only the first are waited for."""
    others = bucket_for_all(home, "others")
    home.client().create_bucket(Bucket="old")
    fill(home, "old", OBJECTS, lambda _: b"x")
    taken: dict[str, list[float]] = {"before": [], "meanwhile": []}
    phase, is_over = "before", threading.Event()

    def work() -> None:
        n = 0
        while not is_over.is_set():
            began, now, n = time.time(), phase, n + 1
            ask(others, "PUT", f"/others/{n % 100}", b"%d" % n)
            assert ask(others, "GET", f"/others/{n % 100}") == b"%d" % n
            taken[now].append(time.time() - began)
            time.sleep(0.005)

    s3, last = home.client(), f"{min(OBJECTS, 20_000) - 1:07}"

    def gone() -> bool:
        left: list[Any] = s3.list_objects_v2(Bucket="old", MaxKeys=1).get("Contents", [])
        return not left or left[0]["Key"] > last

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            wait_for(lambda: len(taken["before"]) > min(500, OBJECTS // 10))
            phase = "meanwhile"
            rule = {"ID": "all", "Status": "Enabled", "Filter": {"Prefix": ""}}
            yesterday = datetime.datetime.now(datetime.UTC).replace(hour=0, minute=0, second=0, microsecond=0)
            expiration = {"Date": yesterday - datetime.timedelta(days=1)}
            rules = {"Rules": [{**rule, "Expiration": expiration}]}
            s3.put_bucket_lifecycle_configuration(Bucket="old", LifecycleConfiguration=rules)
            began = time.time()
            wait_for(gone, timeout=300)
        finally:
            is_over.set()
        working.result()
    print(f"{min(OBJECTS, 20_000)} of {OBJECTS} objects removed in {time.time() - began:.0f} s")
    for when, times in taken.items():
        times.sort()
        middle, slow = (times[len(times) * part // 100] * 1e3 for part in (50, 99))
        print(f"put and get {when}: p50 {middle:.1f} ms, p99 {slow:.1f} ms")
