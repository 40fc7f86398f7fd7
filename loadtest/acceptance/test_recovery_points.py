"""Recovery points on real processes: they survive a hostile gateway and full disks, and end by expiry or a signed order."""

import base64
import json
import os
import pathlib
import re
import shutil
import tomllib
import urllib.request
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, contents, wait_for
from console_browser import check_page, opened, signed_in
from machines import Machine, hayloft
from metrics import scrape
from playwright.sync_api import Browser, BrowserContext, expect

NewMachine = Callable[[str], Machine]
MIB = 1 << 20
DISK_MIB = 24
FAST_COLLECTION = {"drop_delay": "0s", "block_grace": "1s", "takeover_delay": "1s", "anti_entropy_interval": "3s"}
DAILY = {"recovery_point_interval": "24h", "recovery_point_retention": "7d"}


def data_dir(machine: Machine) -> pathlib.Path:
    (disk,) = tomllib.loads(machine.config("storage").read_text())["data_dir"]
    return pathlib.Path(disk if isinstance(disk, str) else disk["path"])


def restart(machine: Machine, disk_mib: int = DISK_MIB, **workers: str) -> None:
    """Restarts the storage node with a small disk, fast garbage collection and these keys of `[workers]`."""
    config = machine.config("storage")
    settings = tomllib.loads(config.read_text()).get("workers", {}) | FAST_COLLECTION | DAILY | workers
    disk = f'data_dir = [{{ path = "{data_dir(machine)}", capacity = "{disk_mib}MiB" }}]'
    text = re.sub(r"(?m)^data_dir = .*", disk, config.read_text().partition("[workers]")[0])
    config.write_text(text + "\n[workers]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
    if "storage" in machine.daemons:
        machine.daemons["storage"].terminate()
        machine.daemons.pop("storage").wait()
    machine.start()


def wait_healthy(gateway: Machine) -> None:
    wait_for(lambda: gateway.run("health", "--strict").returncode == 0)


def metric(machine: Machine, name: str) -> float:
    return scrape(f"http://127.0.0.1:{machine.metrics_port}")[f"hayloft_{name}"]


def points(gateway: Machine, node: str) -> list[Any]:
    (listed,) = gateway.ctl("recovery-points", "list", "--node", node)["success"].values()
    return listed["points"]


def photos(gateway: Machine) -> Any:
    """A client that owns the new bucket `photos`."""
    s3 = gateway.s3(gateway.ctl("key", "create", "all", "--allow-create-bucket"))
    s3.create_bucket(Bucket="photos")
    return s3


def upload_error(s3: Any, bucket: str) -> str:
    """Uploads one block. Returns the message of a full cluster, or nothing on success."""
    try:
        s3.put_object(Bucket=bucket, Key=os.urandom(8).hex(), Body=os.urandom(MIB))
    except ClientError as error:
        assert error.response["Error"]["Code"] == "InsufficientStorage"
        return error.response["Error"]["Message"]
    return ""


def fill(s3: Any, bucket: str) -> str:
    return next(error for _ in range(4 * DISK_MIB) if (error := upload_error(s3, bucket)))


def forge_release(gateway: Machine, node: str, point: Any) -> Any:
    """Sends an order that is correct except for its signature."""
    taken_ms = round(datetime.fromisoformat(point["taken"]).timestamp() * 1000)
    order = bytes.fromhex(f"929192cf{point['id']}cf{taken_ms:016x}c440") + os.urandom(64)
    request = urllib.request.Request(
        f"{gateway.admin_url}/v2/ReleaseRecoveryPoints?node={node}",
        data=json.dumps({"order": base64.b64encode(order).decode()}).encode(),
        headers={"Authorization": f"Bearer {gateway.admin_token.strip()}"},
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def upload_files(s3: Any) -> dict[str, bytes]:
    sizes = {"empty": 0, "inline": 900, "déjà vu/small": 70_000, "one block": MIB, "several blocks": 2 * MIB + 1}
    files = {key: os.urandom(size) for key, size in sizes.items()} | {"text": b"hay " * 300_000}
    for key, body in files.items():
        s3.put_object(Bucket="photos", Key=key, Body=body)
    upload = {"Bucket": "photos", "Key": "multipart"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    bodies = [os.urandom(5 * MIB), os.urandom(1000)]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    return files | {"multipart": b"".join(bodies)}


@pytest.fixture
def paris(new: NewMachine) -> Machine:
    first = new("paris")
    first.init("--capacity", "1G")
    return first


def test_one_disk_returns_the_day_before_a_hostile_gateway(paris: Machine, new: NewMachine, tmp_path: pathlib.Path) -> None:
    lyon, nantes = new("lyon"), new("nantes")
    for machine in (lyon, nantes):
        machine.join(paris.invite(machine.name), "--address", machine.address, "--capacity", "1G")
    restart(paris, disk_mib=1000)
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait")
    wait_healthy(paris)
    # Without lyon, every acknowledged write has reached nantes.
    lyon.stop()
    s3 = photos(paris)
    files = upload_files(s3)
    wait_for(lambda: re.search(r"lyon .*: it is down", paris.run("recovery-points").stderr))
    wait_for(lambda: re.search(r"lyon +unknown: down", paris.run("status", "--details").stdout))
    restart(lyon)
    wait_for(lambda: metric(lyon, "block_live_bytes") >= metric(nantes, "block_live_bytes"))
    restart(nantes, recovery_point_interval="2s", recovery_point_retention="400s")
    wait_for(lambda: metric(nantes, "recovery_points") > 0)
    restart(nantes)
    wait_healthy(paris)
    yesterday = next(point for point in points(paris, "nantes") if point["isDaily"])
    segments = set(data_dir(nantes).rglob("*.seg"))

    # The attacker has the gateway, its admin token and all access keys, but not the recovery key.
    for key in files:
        s3.put_object(Bucket="photos", Key=key, Body=os.urandom(100_000))
    for key in files:
        s3.delete_object(Bucket="photos", Key=key)
    s3.delete_bucket(Bucket="photos")
    wait_for(lambda: metric(nantes, "block_live_bytes") == 0)
    wait_for(lambda: metric(nantes, "recovery_retained_bytes") > 8 * MIB)
    wait_for(lambda: paris.ctl("repair", "compact") and not all(segment.exists() for segment in segments))
    assert "not signed" in str(forge_release(paris, "nantes", yesterday)["error"])
    takes = [paris.run("recovery-points", "take", "--node", "nantes").returncode for _ in range(17)]
    assert takes[-1] == 1 and sum(not point["isDaily"] for point in points(paris, "nantes")) == 16
    s3.create_bucket(Bucket="junk")
    fill(s3, "junk")
    for name in ("lyon", "nantes"):
        paris.ctl("layout", "remove", name)
    paris.ctl("layout", "apply", "--copies", 1)
    paris.ctl("layout", "wait")
    wait_for(lambda: "the node was removed" in paris.run("recovery-points", "list", "--node", "nantes").stdout)
    for name in ("lyon", "nantes"):
        paris.ctl("remove", name, "--force", "--yes")

    for machine in (paris, lyon, nantes):
        machine.stop()
    disk = data_dir(nantes).rename(tmp_path / "disk")
    for machine in (paris, lyon, nantes):
        shutil.rmtree(machine.dir)
    out = tmp_path / "out"
    result = hayloft("extract", disk, "--as-of", yesterday["taken"], "--to", out, "--recovery-key-file", paris.recovery_key)
    assert result.returncode == 0, result.stdout + result.stderr
    assert contents(out / "photos") == files


def delete_after_a_point(paris: Machine, mib: int) -> Any:
    restart(paris)
    wait_healthy(paris)
    s3 = photos(paris)
    s3.put_object(Bucket="photos", Key="film", Body=os.urandom(mib * MIB))
    paris.ctl("recovery-points", "take")
    s3.delete_object(Bucket="photos", Key="film")
    wait_for(lambda: points(paris, "paris")[0]["retainedBytes"] >= mib * MIB)
    return s3


def test_a_full_disk_keeps_its_points_until_a_signed_release(paris: Machine) -> None:
    s3 = delete_after_a_point(paris, 12)
    capacity = paris.ctl("status")["health"]["capacity"]
    assert capacity["freeBytes"] <= (DISK_MIB - 12) * MIB and capacity["totalBytes"] >= (DISK_MIB - 1) * MIB
    assert "hayloft recovery-points release" in fill(s3, "photos")
    for command in ("status", "health"):
        wait_for(lambda command=command: "hayloft recovery-points release --all --node paris" in paris.run(command).stdout)
    (point,) = points(paris, "paris")

    release = ("recovery-points", "release")
    signed = ("--yes", "--recovery-key-file", paris.recovery_key)
    preview = paris.run(*release, "--all")
    assert preview.returncode == 1 and point["taken"] in preview.stdout and "--yes" in preview.stderr
    assert "recovery key" in paris.run(*release, "--all", "--yes").stderr
    assert paris.run(*release, *signed).returncode == 2
    assert "nothing was released" in paris.run(*release, "--older-than", "1d", *signed).stdout
    assert "nothing was released" in paris.run(*release, "2020-01-01T00:00:00Z", *signed).stderr
    assert "roster does not confirm" in paris.run(*release, "--all", "--node", "self", *signed).stderr
    assert len(points(paris, "paris")) == 1

    assert "no new point until" in paris.run(*release, point["taken"], "--node", "paris", *signed).stdout
    assert points(paris, "paris") == []
    wait_for(lambda: metric(paris, "recovery_retained_bytes") == 0)
    wait_for(lambda: paris.ctl("repair", "compact") and not upload_error(s3, "photos"))
    wait_for(lambda: "released recovery points on node paris" in paris.run("events").stdout)


def test_retained_space_is_shown_until_its_point_expires(paris: Machine, browser: Browser) -> None:
    delete_after_a_point(paris, 2)
    assert re.search(r"paris +1 .* ago .* 2\.1 MB", paris.run("status", "--details").stdout)
    with signed_in(paris, browser, paris.admin_token.strip()) as context:
        page = opened(paris, context, "")
        expect(page.get_by_role("table", name="Recovery points")).to_contain_text(re.compile(r"paris.*ago.*2\.1 MB"))
        expect(page.get_by_role("table", name="Disk space")).to_contain_text(re.compile(r"paris.*2\.1 MB"))
        check_page(page, "recovery-points")
        expect(opened(paris, context, "cluster").locator(".node")).to_contain_text("2.1 MB of its used space is retained")

    (point,) = points(paris, "paris")
    restart(paris, recovery_point_interval="1s", recovery_point_retention="2s")
    wait_healthy(paris)
    wait_for(lambda: point["id"] not in [left["id"] for left in points(paris, "paris")])
    wait_for(lambda: metric(paris, "recovery_retained_bytes") == 0)
    assert points(paris, "paris"), "the newest point never expires"


def test_one_command_turns_points_on(home: Cluster, operator: BrowserContext) -> None:
    wait_for(lambda: home.ctl("health", "--strict", check=False).returncode == 0)
    assert "hayloft recovery-points enable" in hayloft("--cluster", home.file, "status", "--details").stdout
    page = opened(home, operator, "")
    expect(page.get_by_text("hayloft recovery-points enable")).to_be_visible()
    check_page(page, "recovery-points-off")
    page.close()
    home.ctl("recovery-points", "enable")
    home.replace(home.processes("storage")[0])
    (node,) = home.ctl("recovery-points")["success"].values()
    assert node["summary"]["isEnabled"]


def test_a_spare_node_is_skipped_unless_it_is_named(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 1, "zones": 1, "replication": 1, "spares": 1}
    cluster = own_cluster.start()
    wait_for(lambda: len(cluster.ctl("recovery-points", "enable")["success"]) == 2)
    taken = cluster.ctl("recovery-points", "take")["success"]
    (spare,) = cluster.ctl("recovery-points", "list")["success"].keys() - taken.keys()
    refused = cluster.ctl("recovery-points", "take", "--node", spare, check=False)
    assert refused.returncode == 1 and "no role" in refused.stdout + refused.stderr
