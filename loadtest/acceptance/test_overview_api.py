"""The admin API for the console: gateways, links between zones, traffic, sections of the manual, bucket properties."""

import json
import re
from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import ROOT, Cluster, wait_for
from console_http import admin
from manual_pages import anchors


@pytest.fixture(scope="module")
def zones(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("zones")).start()
    yield cluster
    cluster.stop()


def total(cluster: Cluster, field: str, gateway: int = 0) -> int:
    return sum(point[field] for point in admin(cluster, "GetClusterTraffic", gateway=gateway)["points"])


def test_traffic_links_and_gateways_are_cluster_wide_and_follow_a_failure(zones: Cluster) -> None:
    other = zones.client(1)
    for n in range(5):
        other.put_object(Bucket="dev", Key=str(n), Body=bytes(100_000))
    with pytest.raises(ClientError):
        zones.client(0).get_object(Bucket="dev", Key="missing")
    wait_for(lambda: total(zones, "receivedBytes") >= 500_000 and total(zones, "clientErrors") >= 1)
    traffic = admin(zones, "GetClusterTraffic")
    assert traffic["scope"] == "cluster"
    starts = [datetime.fromisoformat(point["at"]) for point in traffic["points"]]
    assert all((later - earlier).total_seconds() == traffic["stepSecs"] for earlier, later in pairwise(starts))
    timed = [point for point in traffic["points"] if point["latencyP50Ms"] is not None]
    assert timed and all(0 < point["latencyP50Ms"] <= point["latencyP99Ms"] for point in timed)

    def topology() -> Any:
        return admin(zones, "GetClusterTopology")

    wait_for(lambda: [link["isUp"] and link["rttMs"] is not None for link in topology()["links"]] == [True] * 3)
    gateways = topology()["gateways"]
    assert sorted((gateway["isSelf"], gateway["isUp"]) for gateway in gateways) == [(False, True), (True, True)]
    assert all(gateway["version"] and gateway["zone"] for gateway in gateways)

    node, gateway = zones.processes("storage")[2], zones.processes("gateway")[1]
    zones.kill(node)
    zones.kill(gateway)
    wait_for(lambda: sorted(link["isUp"] for link in topology()["links"]) == [False, False, True])
    section = "troubleshooting.md#a-node-is-down-or-does-not-join"
    wait_for(lambda: section in admin(zones, "GetClusterHealth").get("manual", []))
    wait_for(lambda: sorted(gateway["isUp"] for gateway in topology()["gateways"]) == [False, True])
    assert 500_000 <= total(zones, "receivedBytes") < 1_000_000, "counted once, and kept after the gateway is gone"


def test_every_section_that_a_problem_names_is_in_the_manual() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "gateway/admin/src/health").glob("*.rs"))
    sections = re.findall(r'"([a-z/-]+\.md)#([a-z-]+)"', sources)
    assert sections
    assert [(page, anchor) for page, anchor in sections if anchor not in anchors(ROOT / "deploy/docs" / page)] == []


def test_a_refused_policy_names_its_place_and_a_website_is_marked(cluster: Cluster, bucket: str) -> None:
    bucket_id = admin(cluster, f"GetBucketInfo?globalAlias={bucket}")["id"]

    def refusal(policy: str) -> Any:
        return admin(cluster, f"UpdateBucket?id={bucket_id}", {"settings": {"policy": policy}})

    def is_website() -> bool:
        return admin(cluster, f"ListBuckets?access=true&ids={bucket_id}")[0]["access"]["website"]

    good = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    assert refusal(json.dumps({"Statement": [good, {**good, "Action": "s3:Nope"}]}))["location"] == "Statement[1].Action"
    malformed = refusal('{\n"Statement": ]')
    assert "location" not in malformed and "line 2" in malformed["message"]
    assert not is_website()
    admin(cluster, f"UpdateBucket?id={bucket_id}", {"websiteAccess": {"enabled": True}})
    assert is_website()
