"""Status tells the truth: about copies, free space and reachability, and the same everywhere.

The clusters are configured by hand, as in the manual, since the faults lie in their configuration and their layout.
"""

import json
import os
import pathlib
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import BIN, Cluster, wait_for
from metrics import scrape
from ports import free_port

TOKEN = "a-token-for-the-status-tests"
# Longer than a node takes to report a link as one-way.
ONE_WAY_SECS = 32


class Site:
    """One gateway, and storage nodes that a test starts and stops one by one."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.dir = directory
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.rpc: dict[str, str] = {}
        self.admin: dict[str, str] = {}
        for name, text in [("secret", "5e" * 32), ("token", TOKEN)]:
            (directory / name).write_text(text)
            (directory / name).chmod(0o600)

    def configure(self, name: str, text: str, admin: str = "") -> None:
        self.admin[name] = f"http://127.0.0.1:{free_port()}"
        admin = f'[admin]\napi_bind_addr = "{self.admin[name].removeprefix("http://")}"\n{admin}'
        (self.dir / f"{name}.toml").write_text(f'rpc_secret_file = "{self.dir}/secret"\n{text}\n{admin}')
        self.start(name)

    def add_node(self, name: str, capacity: str = "2G", public: str | None = None) -> None:
        peers, self.rpc[name] = list(self.rpc.values())[:1], f"127.0.0.1:{free_port()}"
        for part in ("meta", "data"):
            (self.dir / name / part).mkdir(parents=True)
        self.configure(
            name,
            f'metadata_dir = "{self.dir}/{name}/meta"\n'
            f'data_dir = [{{ path = "{self.dir}/{name}/data", capacity = "{capacity}" }}]\n'
            f'rpc_bind_addr = "{self.rpc[name]}"\nrpc_public_addr = "{public or self.rpc[name]}"\n'
            f"rpc_local_socket = false\nbootstrap_peers = {json.dumps(peers)}\n",
        )

    def add_gateway(self, name: str, *nodes: str) -> None:
        peers = json.dumps([self.rpc[node] for node in nodes])
        text = f'storage_peers = {peers}\n[s3_api]\napi_bind_addr = "127.0.0.1:{free_port()}"\n'
        self.configure(name, text, f'admin_token_file = "{self.dir}/token"\n')

    def start(self, name: str) -> None:
        program = BIN / ("hayloft-storage" if name in self.rpc else "hayloft-gateway")
        with (self.dir / f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen([program, "--config", self.dir / f"{name}.toml"], stdout=log, stderr=log)
        wait_for(lambda: self.running[name].poll() is not None or self.says(name))
        assert self.running[name].poll() is None, self.log(name)

    def stop(self, name: str) -> None:
        process = self.running.pop(name)
        process.kill()
        process.wait()

    def log(self, name: str) -> str:
        return (self.dir / f"{name}.log").read_text()

    def says(self, name: str) -> str:
        """The text of a daemon's `/health`; empty if it does not answer."""
        try:
            with urllib.request.urlopen(f"{self.admin[name]}/health", timeout=20) as page:
                return str(page.read().decode())
        except urllib.error.HTTPError as error:
            return error.read().decode()
        except OSError:
            return ""

    def run(self, *arguments: str, gateway: str = "gateway") -> subprocess.CompletedProcess[str]:
        command = [BIN / "hayloft", "--admin-url", self.admin[gateway], "--admin-token", TOKEN, *arguments]
        return subprocess.run(command, capture_output=True, text=True)

    def text(self, *arguments: str, gateway: str = "gateway") -> str:
        done = self.run(*arguments, gateway=gateway)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def api(self, endpoint: str, gateway: str = "gateway") -> Any:
        headers = {"Authorization": f"Bearer {TOKEN}"}
        request = urllib.request.Request(f"{self.admin[gateway]}/v2/{endpoint}", headers=headers)
        with urllib.request.urlopen(request, timeout=30) as page:
            return json.load(page)

    def health(self, gateway: str = "gateway") -> Any:
        return self.api("GetClusterHealth", gateway)

    def id(self, name: str) -> str:
        """Waits until the gateway is connected to a node."""
        found: list[str] = []

        def is_up() -> bool:
            nodes = self.api("GetClusterStatus")["nodes"]
            found.extend(node["id"] for node in nodes if any(f"/{name}/" in disk["path"] for disk in node.get("disks", [])))
            return bool(found)

        wait_for(is_up)
        return found[0]


@pytest.fixture
def site(tmp_path: pathlib.Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    for name in list(site.running):
        site.stop(name)


def three_zones(site: Site) -> dict[str, str]:
    """Starts a healthy cluster whose third node is the smallest; returns the nodes' ids."""
    for name, capacity in [("paris", "2G"), ("lyon", "2G"), ("nice", "300M")]:
        site.add_node(name, capacity)
    site.add_gateway("gateway", "paris")
    ids = {name: site.id(name) for name in site.rpc}
    for name, node in ids.items():
        site.text("layout", "assign", node, "-z", name, "-c", "2G")
    site.text("layout", "apply", "--version", "1")
    wait_for(lambda: site.health()["status"] == "healthy")
    return ids


def test_a_cluster_that_grows_from_one_machine(site: Site) -> None:
    site.add_node("paris")
    assert site.says("paris").startswith("alone")
    site.add_gateway("gateway", "paris")
    paris = site.id("paris")
    status = site.text("status")
    assert "not set up. No layout" in status and "UNAVAILABLE" not in status

    assert "but its disks can hold only 2.0 GB" in site.text("layout", "assign", paris, "-z", "paris", "-c", "500G")
    assert "without a unit" in site.text("layout", "assign", paris, "-c", "2000")
    site.text("layout", "revert", "--yes")
    assert "its disks" not in site.text("layout", "first", "--nodes", "1", "--zone", "paris")
    wait_for(lambda: site.health()["status"] == "healthy")
    assert site.says("paris") == "healthy\n"
    assert os.uname().nodename in site.text("layout", "show")

    for name in ("lyon", "nice"):
        site.add_node(name)
        node = site.id(name)
        wait_for(lambda name=name: site.says(name).startswith("unassigned"))
        assert "Warning: The layout keeps only 1 copy" in site.text("layout", "assign", node, "-z", name)
    assert "only 1 copy, spread over 3 nodes" in site.text("layout", "apply", "--version", "2")
    assert all(1.9e9 < role["capacity"] <= 2e9 for role in site.api("GetClusterLayout")["roles"])
    status = site.text("status", "--details")
    assert "1 of 1 serving" in status and "--copies 3" in status


def test_a_node_that_lost_its_metadata_is_no_copy(site: Site) -> None:
    ids = three_zones(site)
    site.stop("lyon")
    (site.dir / "lyon/meta/db").rename(site.dir / "lyon/meta/db.broken")
    site.start("lyon")

    def has_reported() -> bool:
        """A node is connected a moment before the gateway has its report."""
        health = site.health()
        is_silent = any("has not reported" in problem for problem in health["problems"])
        return health["storageNodesUp"] == 3 and not health.get("failedLinks") and not is_silent

    wait_for(has_reported)
    health = site.health()
    assert (health["status"], health["partitionsAllOk"]) == ("degraded", 0)
    assert (health["redundancy"]["copies"], health["redundancy"]["zoneFailuresTolerated"]) == (2, 0)
    assert f"({ids['lyon'][:8]}) is being refilled" in health["problems"][0]
    assert "REFILLING" in site.text("status") and site.says("lyon").startswith("refilling")
    assert (site.run("health").returncode, site.run("health", "--strict").returncode) == (0, 1)
    assert scrape(site.admin["gateway"])["hayloft_cluster_refilling_nodes"] == 1
    site.stop("nice")
    wait_for(lambda: site.health()["status"] == "unavailable", 15)
    assert site.run("health").returncode == 1


def test_the_smallest_node_limits_free_space_while_a_quorum_has_disks(site: Site) -> None:
    ids = three_zones(site)
    capacity = site.health()["capacity"]
    assert 290e6 < capacity["freeBytes"] <= 300e6 and ids["nice"][:8] in capacity["limitedBy"]
    assert site.api("GetClusterStatistics")["dataAvail"] == pytest.approx(capacity["freeBytes"], rel=0.02)
    assert scrape(site.admin["nice"])["hayloft_disk_total_bytes"] == 300e6
    for name, copies, free in [("paris", 2, capacity["freeBytes"]), ("lyon", 1, 0)]:
        # A dangling link in its place keeps the node from creating the directory again.
        (site.dir / name / "data").rename(site.dir / name / "unplugged")
        (site.dir / name / "data").symlink_to(site.dir / "unmounted/data")
        wait_for(lambda copies=copies: site.health()["redundancy"]["copies"] == copies, 30)
        assert site.health()["capacity"]["freeBytes"] == free


@pytest.fixture
def closed() -> Iterator[str]:
    """An address that refuses connections: bound, so that nobody else takes it, but not listening."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def test_a_node_whose_port_is_not_forwarded_is_reached_through_the_others(site: Site, closed: str) -> None:
    site.add_node("paris")
    site.add_node("lyon")
    site.add_node("hidden", public=closed)
    site.add_gateway("gateway", "hidden", "paris")
    site.add_gateway("outside", "paris")
    ids = {name: site.id(name) for name in site.rpc}
    for name, node in ids.items():
        site.text("layout", "assign", node, "-z", name, "-c", "1G")
    site.text("layout", "apply", "--version", "1")
    for gateway in ("gateway", "outside"):
        wait_for(lambda gateway=gateway: site.health(gateway)["status"] == "healthy")
    time.sleep(ONE_WAY_SECS)
    for gateway in ("gateway", "outside"):
        status = site.text("status", "--details", gateway=gateway)
        assert "3 of 3 serving" in status and "reversed" in status and "Problems" not in status, status
    assert "this gateway" in site.text("status", "--details", gateway="outside")
    assert "cannot reach" not in site.log("hidden") + site.log("paris")


def test_a_replaced_node_can_be_forgotten_and_may_return(site: Site) -> None:
    old = three_zones(site)["nice"]
    site.add_node("new")
    site.add_gateway("other", "lyon")
    new = site.id("new")

    def listed(gateway: str) -> bool:
        return old[:16] in site.text("status", "--details", gateway=gateway)

    assert "it is up" in site.run("node", "forget", new).stderr
    site.stop("nice")
    assert "it has a role" in site.run("node", "forget", old).stderr
    wait_for(lambda: "Connection refused" in site.text("status"))
    assert "node replace" in site.text("status")
    site.text("node", "replace", old, new, "--apply")
    assert "node replace" not in site.text("status")
    site.text("layout", "skip-dead-nodes", "--version", "2")
    waited = site.run("layout", "wait", "--timeout", "3m")
    assert waited.returncode == 0 and "about 0 s" not in waited.stderr
    assert f"hayloft node forget {old[:8]}" in site.text("status") and listed("other")

    site.text("node", "forget", old[:8])
    assert not listed("gateway") and not listed("other")
    for name in ("paris", "gateway"):
        site.stop(name)
        site.start(name)
    site.id("lyon")
    assert not listed("gateway")
    site.start("nice")
    wait_for(lambda: listed("gateway") and listed("other"))
    assert site.id("nice") == old


def test_every_view_shows_the_same_figures(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    cluster.client().put_object(Bucket="dev", Key="a", Body=os.urandom(3_000_000))
    wait_for(lambda: cluster.ctl("status")["health"].get("stored", {}).get("bytes") == 3_000_000)
    health = cluster.ctl("health", "--strict")["health"]
    expected = {"replicationFactor": 3, "copies": 3, "zones": 3, "zonesUp": 3, "zoneFailuresTolerated": 1}
    assert health["redundancy"] == expected
    metrics = scrape(cluster.info["admin"]["url"])
    assert (metrics["hayloft_cluster_copies"], metrics["hayloft_cluster_zone_failures_tolerated"]) == (3, 1)
    assert metrics["hayloft_cluster_stored_bytes"] == 3_000_000
    assert metrics["hayloft_cluster_free_bytes"] == pytest.approx(health["capacity"]["freeBytes"], rel=0.05)
    status = subprocess.run([BIN / "hayloft", "--cluster", cluster.file, "status"], capture_output=True, text=True).stdout
    assert health["summary"] in status and "3.0 MB (objects: 1, buckets: 1)" in status


def test_only_open_uploads_count_as_unfinished(cluster: Cluster, s3: Any, bucket: str) -> None:
    def unfinished_bytes() -> int:
        listed = cluster.ctl("bucket", "list")
        return int(next(entry for entry in listed if bucket in entry["globalAliases"])["size"]["uploadBytes"])

    for completes in (True, False):
        upload = {"Bucket": bucket, "Key": "a"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=bytes(100_000))["ETag"]}
        wait_for(lambda: unfinished_bytes() >= 100_000)
        if completes:
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        else:
            s3.abort_multipart_upload(**upload)
        wait_for(lambda: unfinished_bytes() == 0, 10)


def test_the_help_suggests_a_command_that_fails_when_degraded() -> None:
    text = subprocess.run([BIN / "hayloft", "health", "--help"], capture_output=True, text=True).stdout
    alerts = [line for line in text.splitlines() if "||" in line]
    assert alerts and all("--strict" in line for line in alerts)


def test_blocks_that_are_lost_everywhere_fail_health_and_verify(tmp_path: pathlib.Path) -> None:
    cluster = Cluster(tmp_path, storage=1, zones=1, gateways=1, replication=1, disks=2).start()
    try:
        free = cluster.ctl("health")["health"]["capacity"]["freeBytes"]
        assert free <= shutil.disk_usage(tmp_path).total and free < 1.5 * shutil.disk_usage(tmp_path).free, "counted once"
        for n in range(20):
            cluster.client().put_object(Bucket="dev", Key=str(n), Body=os.urandom(200_000))
        next(tmp_path.rglob("data2")).rename(tmp_path / "unplugged")
        wait_for(lambda: "no good copy" in str(cluster.ctl("health")["problems"]))
        health = cluster.ctl("health", "--strict", check=False)
        assert health.returncode != 0 and "All data is available" not in health.stdout
        assert cluster.ctl("verify", check=False).returncode != 0
    finally:
        cluster.stop()
