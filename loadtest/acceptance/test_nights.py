"""The procedures of `deploy/docs/disaster-recovery.md` and `security.md`. The long ones are `hayloft-loadtest` scenarios."""

import os
import pathlib
import re
import shutil
import signal
import subprocess

import pytest
from botocore.exceptions import ClientError
from conftest import BIN, Cluster, has_ended, wait_for


def answers(cluster: Cluster, token: str) -> bool:
    result = subprocess.run(
        [BIN / "hayloft", "--admin-url", cluster.info["admin"]["url"], "--admin-token", token, "key", "list"],
        capture_output=True,
    )
    return result.returncode == 0


def stop(cluster: Cluster, name: str) -> dict[str, str]:
    node = next(process for process in cluster.info["processes"] if process["name"] == name)
    os.kill(node["pid"], signal.SIGTERM)
    wait_for(lambda: has_ended(node["pid"]))
    return node


def test_a_leaked_key_ends_within_seconds(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    old, s3 = cluster.s3["access_key"], cluster.client()
    s3.put_object(Bucket="dev", Key="a", Body=b"a")
    link = s3.generate_presigned_url("get_object", {"Bucket": "dev", "Key": "a"})
    fresh = cluster.ctl("key", "create", "another")
    cluster.ctl("bucket", "allow", "dev", "--read", "--write", "--key", "another")
    cluster.ctl("key", "delete", old, "--yes")

    def is_refused() -> bool:
        try:
            cluster.client(1).get_object(Bucket="dev", Key="a")
        except ClientError as error:
            return error.response["Error"]["Code"] == "InvalidAccessKeyId"
        return False

    wait_for(is_refused, timeout=10)
    assert subprocess.run(["curl", "-sf", link], capture_output=True).returncode != 0
    cluster.s3.update(access_key=fresh["accessKeyId"], secret_key=fresh["secretAccessKey"])
    assert cluster.client().get_object(Bucket="dev", Key="a")["Body"].read() == b"a"
    assert any("deleted the access key" in event["what"] for event in cluster.ctl("events")["events"])


def test_a_leaked_admin_token_is_replaced(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    old, new = cluster.info["admin"]["token"], "another-long-and-random-text"
    gateway = cluster.processes("gateway")[0]
    config = pathlib.Path(cluster.info["config"][gateway["name"]]).read_text()
    file = re.search(r'admin_token_file = "(.*)"', config)
    assert file
    pathlib.Path(file[1]).write_text(new)
    os.kill(gateway["pid"], signal.SIGHUP)
    wait_for(lambda: answers(cluster, new), timeout=10)
    assert not answers(cluster, old)


def test_a_machine_that_lost_its_configuration(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    node = stop(cluster, "storage1")
    config = pathlib.Path(cluster.info["config"]["storage1"])
    own = config.read_text()
    config.unlink()
    # From another machine, where everything but its own addresses and paths is the same.
    other = pathlib.Path(cluster.info["config"]["storage2"]).read_text()
    paths = ("metadata_dir", "data_dir", "roster_file")
    for name in (*paths, "rpc_bind_addr", "rpc_public_addr", "bootstrap_peers", "api_bind_addr"):
        line = re.search(rf"^{name} = .*$", own, re.MULTILINE)
        assert line
        other = re.sub(rf"^{name} = .*$", lambda _, line=line: line[0], other, flags=re.MULTILINE)
    config.write_text(other)
    config.chmod(0o600)
    cluster.restart(node)
    wait_for(lambda: all(shown["isUp"] for shown in cluster.ctl("status")["nodes"]))
    assert node["node_id"] in [shown["id"] for shown in cluster.ctl("status")["nodes"]]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a small disk")
def test_uploads_go_on_while_one_node_is_full(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    node = stop(cluster, "storage1")
    data = pathlib.Path(node["dir"]) / "data"
    shutil.rmtree(data)
    data.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64M", "tmpfs", data], check=True)
    try:
        config = cluster.info["config"]["storage1"]
        subprocess.run([BIN / "hayloft-storage", "--config", config, "accept-disk", data], check=True)
        cluster.restart(node)
        wait_for(lambda: all(shown["isUp"] for shown in cluster.ctl("status")["nodes"]))
        s3 = cluster.client()
        for i in range(20):
            s3.put_object(Bucket="dev", Key=f"{i}", Body=os.urandom(8 << 20))
        full = rf"{re.escape(str(data))}.* full"
        wait_for(lambda: re.search(full, str(cluster.ctl("health")["problems"])), timeout=10)
        assert len(s3.get_object(Bucket="dev", Key="19")["Body"].read()) == 8 << 20
        subprocess.run(["mount", "-o", "remount,size=500M", data], check=True)
        wait_for(lambda: 500 << 20 in [n.get("dataPartition", {}).get("total") for n in cluster.ctl("status")["nodes"]])
    finally:
        cluster.stop()
        subprocess.run(["umount", "-l", data], check=False)


def test_what_the_last_of_three_sites_has_is_all_there_is(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    s3 = cluster.client()
    for i in range(30):
        s3.put_object(Bucket="dev", Key=f"{i}", Body=b"x" * i * 1000)
    for name in ("storage2", "storage3"):
        stop(cluster, name)
    with pytest.raises(ClientError):
        s3.put_object(Bucket="dev", Key="new", Body=b"")
    left = stop(cluster, "storage1")
    config = cluster.info["config"]["storage1"]
    subprocess.run([BIN / "hayloft-storage", "--config", config, "go-on-alone", "--yes"], check=True)
    cluster.restart(left)
    wait_for(lambda: cluster.ctl("health", check=False).returncode == 0, timeout=60)
    s3.put_object(Bucket="dev", Key="new", Body=b"")
    assert all(len(s3.get_object(Bucket="dev", Key=f"{i}")["Body"].read()) == i * 1000 for i in range(30))


def test_a_drill_measures_and_leaves_all_as_it_was(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    cluster = own_cluster.start()
    wait_for(lambda: cluster.ctl("health")["says"].startswith("healthy"))
    victim, page = cluster.processes("storage")[0]["name"], tmp_path / "drill.md"
    found = cluster.ctl("drill", "node", victim, "--for", "5s", "--page", str(page), "--yes")
    assert found["away"]["requests"] > 0 and found["away"]["failed"] == 0, found
    text = page.read_text()
    assert victim in text and "| --- |" in text, text
    assert cluster.ctl("health")["says"].startswith("healthy")


@pytest.mark.parametrize(
    ("take", "bring"),
    [("kill -TERM $PPID", ":"), ("kill -HUP $PPID", ":"), ("false", ":"), (":", "kill -INT $PPID")],
    ids=["terminated", "hung up", "take fails", "interrupted while recovering"],
)
def test_a_drill_that_ends_early_cleans_up(own_cluster: Cluster, tmp_path: pathlib.Path, take: str, bring: str) -> None:
    own_cluster.options["gateways"] = 1
    cluster = own_cluster.start()
    wait_for(lambda: cluster.ctl("health")["says"].startswith("healthy"))
    commands = ["--take", take, "--bring", f"touch {tmp_path}/back; {bring}"]
    result = cluster.ctl("drill", "node", "nas", "--for", "2s", *commands, "--yes", check=False)
    assert result.returncode == 1 and (tmp_path / "back").exists(), result.stderr
    assert "drill-" not in str([cluster.ctl("bucket", "list"), cluster.ctl("key", "list")])


def test_a_paused_scrub_is_listed_as_paused(own_cluster: Cluster) -> None:
    def paused() -> list[str]:
        nodes = own_cluster.ctl("worker", "list")["success"].values()
        return [worker["name"] for workers in nodes for worker in workers if worker["state"] == "paused"]

    own_cluster.start().ctl("repair", "scrub", "pause")
    wait_for(lambda: paused() == ["scrub"] * 3, 90)
    own_cluster.ctl("repair", "scrub", "resume")
    wait_for(lambda: not paused(), 90)
