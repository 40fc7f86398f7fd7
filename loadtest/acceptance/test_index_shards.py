"""Index shards on real processes: the option, the default, and how writes to one bucket spread over the nodes."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

from conftest import Cluster, wait_for
from metrics import scrape

OBJECTS = 1600


def test_three_nodes_get_one_shard_unless_more_are_requested(cluster: Cluster, bucket: str) -> None:
    assert cluster.ctl("bucket", "info", bucket)["indexShards"] == 1
    name = f"{bucket}-wide"
    refused = cluster.ctl("bucket", "create", name, "--index-shards", "12", check=False)
    assert refused.returncode == 2 and "power of two" in refused.stderr
    assert cluster.ctl("bucket", "create", name, "--index-shards", "64")["indexShards"] == 64
    assert cluster.ctl("bucket", "info", name)["indexShards"] == 64
    cluster.ctl("bucket", "delete", name, "--yes")


def metadata_writes(cluster: Cluster) -> list[float]:
    """Of each storage node."""
    pages = [scrape(f"http://{node['admin_addr']}") for node in cluster.processes("storage")]
    return [page.get("hayloft_commit_writes_total", 0.0) for page in pages]


def test_writes_to_one_bucket_spread_over_twelve_nodes(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 12, "gateways": 1}
    cluster = own_cluster.start(timeout=240)
    s3: Any = cluster.client()
    s3.create_bucket(Bucket="wide")
    assert cluster.ctl("bucket", "info", "wide")["indexShards"] == 16

    before = metadata_writes(cluster)
    keys = [f"log/{number:06}" for number in range(OBJECTS)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: s3.put_object(Bucket="wide", Key=key, Body=b"x"), keys))
    # The third copy of a write may arrive after its response.
    wait_for(lambda: sum(metadata_writes(cluster)) - sum(before) >= 2.9 * OBJECTS)
    writes = [after - earlier for after, earlier in zip(metadata_writes(cluster), before, strict=True)]
    mean = sum(writes) / len(writes)
    # A node holds 4 shards on average, and at most 5. With one shard, three nodes would have four times the mean.
    assert 0.35 * mean < min(writes) and max(writes) < 1.45 * mean, writes

    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="wide")
    assert [entry["Key"] for page in pages for entry in page["Contents"]] == keys
