"""Writers race to create one object through three gateways, as table formats commit a log entry. No reader may see a loser.

HAYLOFT_RACES sets the number of races in each test.
"""

import hashlib
import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster

RACES = int(os.environ.get("HAYLOFT_RACES", "100"))


def etags_shown(s3: Any, bucket: str, key: str, method: int) -> set[str]:
    if method == 0:
        return {version["ETag"] for version in s3.list_object_versions(Bucket=bucket, Prefix=key).get("Versions", [])}
    if method == 1:
        return {entry["ETag"] for entry in s3.list_objects_v2(Bucket=bucket, Prefix=key).get("Contents", [])}
    try:
        return {f'"{hashlib.md5(s3.get_object(Bucket=bucket, Key=key)["Body"].read()).hexdigest()}"'}
    except s3.exceptions.NoSuchKey:
        return set()


def race(clients: list[Any], bucket: str, number: int, size: int) -> str:
    """Each client writes and reads at once. Returns the key."""
    key, start = f"log/{number}.json", threading.Barrier(2 * len(clients), timeout=60)

    def write(s3: Any) -> set[str]:
        start.wait()
        try:
            return {s3.put_object(Bucket=bucket, Key=key, Body=os.urandom(size), IfNoneMatch="*")["ETag"]}
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] in (409, 412), error
            return set()

    def read(n: int) -> set[str]:
        start.wait()
        seen: set[str] = set()
        while True:
            is_last = all(writer.done() for writer in writers)
            shown = etags_shown(clients[n], bucket, key, (number + n) % 4)
            assert shown >= seen, f"{key} went back"
            seen = shown
            if is_last:
                return seen

    with ThreadPoolExecutor(start.parties) as pool:
        writers = [pool.submit(write, s3) for s3 in clients]
        seen = list(pool.map(read, range(len(clients))))
    [winner] = [etag for writer in writers for etag in writer.result()]
    assert seen == [{winner}] * len(clients), key
    return key


def start(cluster: Cluster, **options: int) -> list[Any]:
    cluster.options |= {"gateways": 3, **options}
    cluster.start()
    return [cluster.client(n, retries={"total_max_attempts": 1}) for n in range(3)]


@pytest.mark.parametrize("is_versioned", [False, True], ids=["unversioned", "versioned"])
def test_readers_see_only_the_winner(own_cluster: Cluster, is_versioned: bool) -> None:
    clients = start(own_cluster)
    if is_versioned:
        clients[0].put_bucket_versioning(Bucket="dev", VersioningConfiguration={"Status": "Enabled"})
    for number in range(RACES):
        race(clients, "dev", number, 100 if number % 3 else 40_000)


def test_one_of_two_copies_serves_the_winners(own_cluster: Cluster) -> None:
    clients = start(own_cluster, storage=2, zones=2, replication=2)
    keys = [race(clients, "dev", number, 100) for number in range(RACES)]
    own_cluster.kill(own_cluster.processes("storage")[0])
    for number, key in enumerate(keys):
        assert etags_shown(clients[0], "dev", key, number % 3)


def test_readers_see_only_the_winner_during_layout_changes(own_cluster: Cluster) -> None:
    clients = start(own_cluster, spares=1)
    nodes = own_cluster.ctl("status")["nodes"]
    leaving, joining = (next(node["id"] for node in nodes if bool(node.get("role")) == has) for has in (True, False))
    versions = itertools.count(2)

    def replace_node(old: str, new: str) -> None:
        own_cluster.ctl("layout", "remove", old)
        own_cluster.ctl("layout", "assign", new, "--zone", "moving", "--capacity", "1G")
        own_cluster.ctl("layout", "apply", "--version", str(next(versions)))
        own_cluster.ctl("layout", "wait")

    number = 0
    with ThreadPoolExecutor(1) as pool:
        while number < RACES:
            change = pool.submit(replace_node, leaving, joining)
            while not change.done():
                race(clients, "dev", number := number + 1, 100)
            change.result()
            leaving, joining = joining, leaving
