"""What an operator is told: by status, health and metrics."""

import contextlib
import json
import os
import pathlib
import re
import time
import urllib.request
from typing import Any

import yaml
from botocore.exceptions import ClientError
from conftest import ROOT, Cluster, wait_for
from metrics import scrape

# Of errors, repairs and waits there are none while all is well. What is 0 by nature stands here too.
MAY_REST = re.compile(
    r"error|timeout|failed|corruption|resync|worker|gc_todo|disconnected_time|compression_level|ignored|needs_attention|"
    r"delete_counter|waiting_polls|hayloft_peer_rtt|api_(admin|web)_|refilling|cluster_(stored|locked|upload)_bytes|rejected|"
    # Only traffic with other zones is counted.
    r"hayloft_bandwidth_bytes_per_second|"
    # Each gateway here has a local copy, so it caches nothing. `test_read_cache.py` checks these.
    r"hayloft_cache_(?!limit)|"
    # Recovery points are off in this cluster, and its metadata mirror may not be due yet.
    r"hayloft_recovery_|"
    # These are zero in a cluster with neither erasure coding nor a witness.
    r"_fragment|_trim_bytes|_without_spare|_coded_|_witness_spool_"
)


def ports(cluster: Cluster) -> list[str]:
    return [f"http://{process['admin_addr']}" for process in cluster.info["processes"]]


def health(cluster: Cluster) -> dict[str, Any]:
    admin = cluster.info["admin"]
    headers = {"Authorization": f"Bearer {admin['token']}"}
    request = urllib.request.Request(f"{admin['url']}/v2/GetClusterHealth", headers=headers)
    with urllib.request.urlopen(request, timeout=20) as page:
        return json.load(page)


def test_no_metric_stands_still(cluster: Cluster, s3: Any, bucket: str) -> None:
    for size in [10, 100_000, 3 << 20]:
        s3.put_object(Bucket=bucket, Key=f"{size}", Body=os.urandom(size))
        s3.get_object(Bucket=bucket, Key=f"{size}")["Body"].read()
    places = ports(cluster)
    assert len(places) >= 4, "storage nodes and gateways"
    moved: dict[str, float] = {}
    for place in places:
        for family, value in scrape(place).items():
            moved[family] = moved.get(family, 0) + value
    assert "block_bytes_written" in moved and "rpc_request_counter" in moved and "api_s3_request_counter" in moved
    still = [family for family, value in moved.items() if value == 0 and not MAY_REST.search(family)]
    assert still == []


def test_alerts_and_dashboard_ask_for_what_is_there(cluster: Cluster, s3: Any, bucket: str) -> None:
    s3.put_object(Bucket=bucket, Key="a", Body=b"1")
    with contextlib.suppress(ClientError):
        s3.get_object(Bucket=bucket, Key="missing")
    # A round-trip time is exported only after the first ping.
    wait_for(lambda: any("hayloft_peer_rtt_seconds" in scrape(place) for place in ports(cluster)), 90)
    families = {family for place in ports(cluster) for family in scrape(place)}
    alerts = yaml.safe_load((ROOT / "deploy/monitoring/hayloft.rules.yml").read_text())["groups"][0]["rules"]
    dashboard = (ROOT / "deploy/monitoring/hayloft.dashboard.json").read_text()
    asked = [alert["expr"] for alert in alerts] + re.findall(r'"expr": "((?:[^"\\]|\\.)*)"', dashboard)
    assert len(asked) > 25
    names = {name for text in asked for name in re.findall(r"\b[a-z]+(?:_[a-z0-9]+){1,}(?=[\[{ )]|$)", text)}
    # Only a gateway with TLS has a certificate, and only a node that is filling up a forecast.
    conditional = {"hayloft_certificate_end_seconds", "hayloft_space_full_in_seconds"}
    known = families | {f"{family}_bucket" for family in families} | conditional
    assert names - known - {"histogram_quantile", "role_zone", "api_endpoint", "status_code", "rpc_endpoint"} == set()
    manual = (ROOT / "deploy/docs/monitoring.md").read_text()
    assert re.findall(r"^\| `(Hayloft\w+)`", manual, re.MULTILINE) == [alert["alert"] for alert in alerts]


def test_a_lost_disk_is_named_everywhere(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    assert cluster.ctl("health")["says"].startswith("healthy")
    victim = cluster.processes("storage")[1]
    data = next(path for path in pathlib.Path(victim["dir"]).rglob("data") if path.is_dir())
    # In one step, because the node may be writing its metadata mirror.
    data.rename(data.with_name("lost"))
    began = time.time()
    wait_for(lambda: any(str(data) in problem for problem in health(cluster).get("problems", [])), 15)
    assert time.time() - began < 12
    assert cluster.ctl("health")["says"].startswith("degraded")
    gateways = [place for place in ports(cluster) if "cluster_healthy" in scrape(place)]
    assert gateways
    wait_for(lambda: all(scrape(place)["cluster_healthy"] == 0 for place in gateways), 15)
    text = "".join(urllib.request.urlopen(f"{p}/metrics", timeout=20).read().decode() for p in ports(cluster))
    assert f'hayloft_disk_healthy{{path="{data}"}} 0' in text
