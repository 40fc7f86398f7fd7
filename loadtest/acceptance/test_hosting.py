"""The host's side of a node: its limit for space, `hayloft status` without a gateway, and `hayloft leave`."""

import os
import pathlib
import re
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from console_browser import check_page, opened, signed_in
from machines import Machine, Result, hayloft, parsed
from playwright.sync_api import Browser, expect
from test_disks import shut_down

Homes = tuple[Machine, Machine, Machine]
MB = 1_000_000


@pytest.fixture
def machines(tmp_path: pathlib.Path) -> Iterator[Homes]:
    made = Machine(tmp_path / "paris"), Machine(tmp_path / "lyon"), Machine(tmp_path / "nantes")
    yield made
    for machine in made:
        machine.stop()


@pytest.fixture
def homes(machines: Homes) -> Homes:
    """Paris has the gateway, lyon offers 10 MB on two disks, and nantes has no limit."""
    paris, lyon, nantes = machines
    paris.init("--capacity", "1G")
    lyon.dir.mkdir()
    lyon.join(paris.invite("lyon"), "--capacity", "10M", "--data", lyon.dir / "a", "--data", lyon.dir / "b")
    nantes.join(paris.invite("nantes"))
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait", "--timeout", "2m")
    return machines


def on(machine: Machine, *words: str) -> Result:
    return hayloft(*words, env={"HAYLOFT_DIR": str(machine.dir)})


def local(machine: Machine) -> Any:
    return parsed(hayloft("status", "--prefix", machine.dir, "--json"))


def du(machine: Machine) -> int:
    """Pauses the node, so that no file vanishes while it is measured."""
    node = machine.daemons["storage"]
    node.send_signal(signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, node.pid, os.WSTOPPED)
        return sum(file.stat().st_blocks * 512 for file in machine.dir.rglob("*") if file.is_file())
    finally:
        node.send_signal(signal.SIGCONT)


def check_space(machine: Machine, limit: int) -> None:
    """Counts the whole metadata mirror, but not a compaction's temporary copy, which may exceed the host's limit."""
    shut_down(machine)
    machine.start()
    wait_for(lambda: du(machine) < limit)
    machine.stop()


def client(paris: Machine) -> Any:
    s3 = paris.s3(paris.ctl("key", "create", "laptop", "--allow-create-bucket"))
    s3.create_bucket(Bucket="photos")
    return s3


def fill(s3: Any, count: int, size: int) -> None:
    for n in range(count):
        s3.put_object(Bucket="photos", Key=str(n), Body=os.urandom(size))


def request(paris: Machine) -> str:
    """What the owner reads about a host that wants to leave."""
    return "".join(text for text in paris.ctl("status")["health"].get("warnings", []) if "wants to leave" in text)


def test_the_offer_is_a_limit_that_the_owner_sees_and_the_host_changes(homes: Homes, browser: Browser) -> None:
    paris, lyon, nantes = homes
    fill(client(paris), 12, 2 * MB)
    wait_for(lambda: "Storage node: full" in on(lyon, "status").stdout)
    wait_for(lambda: "offers is full" in paris.run("status").stdout)
    assert paris.run("health", "--strict").returncode == 1
    with signed_in(paris, browser, paris.admin_token) as context:
        context.add_init_script("localStorage.setItem('hayloft signed in', 'yes')")
        page = opened(paris, context, "cluster")
        row = page.locator(".capacity").filter(has_text=re.compile(r"Host's limit.*of 10(\.0)?\sMB"))
        expect(row).to_be_visible(timeout=60_000)
        check_page(page)
    check_space(lyon, 18 * MB)

    stopped = on(lyon, "status")
    assert stopped.returncode == 1 and "Storage node: stopped" in stopped.stdout
    lyon.start()
    assert "without a unit" in on(lyon, "capacity", "500").stderr
    assert "of 100.0 MB offered" in on(lyon, "capacity", "100M").stdout
    wait_for(lambda: local(lyon)["space"]["usedBytes"] > 24 * MB, 120)
    wait_for(lambda: paris.run("health", "--strict").returncode == 0, 120)
    assert "host offers 100.0 MB" in paris.run("status", "--details").stdout

    assert local(nantes)["space"]["limitBytes"] is None
    assert "The node is full" in on(nantes, "capacity", "10M").stdout
    wait_for(lambda: "its host offers only 10.0 MB" in paris.run("status").stdout)
    draft = nantes.dir / "draft"
    draft.write_text("capacity = lots")
    draft.replace(nantes.dir / "etc/hayloft/hosting.toml")
    invalid = on(nantes, "status")
    assert "of 10.0 MB offered" in invalid.stdout and "hosting.toml:1" in invalid.stderr


def test_a_running_node_catches_up_as_soon_as_it_has_space(homes: Homes) -> None:
    paris, lyon, _ = homes
    fill(client(paris), 10, 2 * MB)
    wait_for(lambda: "offers is full" in paris.run("status").stdout)
    assert not re.search(r"(?m)^lyon .*up to date", paris.run("status", "--details").stdout)
    on(lyon, "capacity", "100M").check_returncode()
    # Much sooner than the next periodic round of anti-entropy.
    wait_for(lambda: local(lyon)["space"]["usedBytes"] > 20 * MB, 120)
    assert "no request to withdraw" in on(lyon, "leave", "--cancel").stderr
    paris.ctl("layout", "assign", "lyon", "--capacity", "11M")
    wait_for(lambda: "more than its capacity" in paris.run("layout", "show").stdout)


def test_a_running_node_catches_up_as_soon_as_its_disk_is_mounted(homes: Homes) -> None:
    paris, lyon, nantes = homes
    on(lyon, "capacity", "100M").check_returncode()
    s3, data, unmounted = client(paris), nantes.dir / "var/lib/hayloft/data", nantes.dir / "unmounted"
    # After a crash, the node would wait for the disk's write-ahead records, and catch up for that reason.
    nantes.daemons["storage"].terminate()
    nantes.daemons.pop("storage").wait()
    data.rename(unmounted)
    nantes.start()
    wait_for(lambda: paris.nodes_up() == 3)
    # Let the comparisons that follow a start finish.
    time.sleep(10)
    fill(s3, 40, MB // 2)
    unmounted.rename(data)
    wait_for(lambda: local(nantes)["space"]["usedBytes"] > 20 * MB, 120)


def test_small_objects_count_and_a_full_node_still_deletes(machines: Homes) -> None:
    paris, _, _ = machines
    paris.init("--capacity", "20M")
    s3 = client(paris)
    with pytest.raises(ClientError, match="InsufficientStorage"):
        fill(s3, 2000, 16_000)
    on(paris, "capacity", "10M").check_returncode()
    assert len(s3.get_object(Bucket="photos", Key="0")["Body"].read()) == 16_000
    s3.delete_object(Bucket="photos", Key="0")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    assert s3.delete_object(Bucket="photos", Key="1")["DeleteMarker"]
    for key in "12":
        s3.delete_object(Bucket="photos", Key=key, VersionId="null")
    on(paris, "capacity", "off").check_returncode()
    for _ in range(2):
        version = s3.put_object(Bucket="photos", Key="new", Body=b"new")["VersionId"]
    on(paris, "capacity", "10M").check_returncode()
    s3.delete_object(Bucket="photos", Key="new", VersionId=version)
    check_space(paris, 25 * MB)


def test_a_full_node_keeps_the_use_of_keys_over_a_restart(machines: Homes) -> None:
    paris, _, _ = machines
    paris.init("--capacity", "100M")
    s3 = client(paris)
    fill(s3, 12, MB)
    assert "The node is full" in on(paris, "capacity", "10M").stdout

    def requests() -> int:
        return sum(entry["requests"] for entry in paris.ctl("bucket", "info", "photos")["activity"]["entries"])

    for _ in range(20):
        s3.head_object(Bucket="photos", Key="0")
    wait_for(lambda: requests() >= 20)
    shut_down(paris)
    paris.start()
    wait_for(lambda: paris.nodes_up() == 1)
    assert requests() >= 20


def test_a_host_leaves_and_learns_when_to_wipe(homes: Homes) -> None:
    paris, lyon, nantes = homes
    s3 = client(paris)
    fill(s3, 2, MB)
    wait_for(lambda: sum(peer["isConnected"] for peer in local(lyon)["connections"]) == 3)
    paris.stop()
    nantes.stop()
    assert parsed(on(lyon, "leave", "--json"))["leaveProgress"] == "waitingForGateway"
    lyon.stop()
    lyon.start()
    assert "Storage node: cut off" in on(lyon, "status").stdout
    nantes.start()
    paris.start()
    wait_for(lambda: "`hayloft layout remove lyon`, `hayloft layout apply --copies 2`" in request(paris))
    assert local(lyon)["leaveProgress"] == "waitingForOwner"
    on(lyon, "leave", "--cancel").check_returncode()
    wait_for(lambda: not request(paris))

    assert "Do not wipe" in on(lyon, "leave").stdout
    wait_for(lambda: paris.nodes_up() == 3)
    nantes.stop()
    paris.ctl("layout", "remove", "lyon")
    paris.ctl("layout", "apply", "--copies", 2)
    wait_for(lambda: local(lyon)["leaveProgress"] == "draining")
    nantes.start()
    wait_for(lambda: "can be wiped" in on(lyon, "leave").stdout, 120)
    wait_for(lambda: "Its data has moved: run `hayloft remove lyon --yes`" in request(paris))
    paris.ctl("remove", "lyon", "--yes")
    wait_for(lambda: not request(paris))
    lyon.stop()
    lyon.start()
    wait_for(lambda: re.search("(?s)Storage node: removed.*can be wiped", on(lyon, "status").stdout))
    assert len(s3.get_object(Bucket="photos", Key="0")["Body"].read()) == MB


def test_a_node_that_is_removed_with_its_data_does_not_say_to_wipe(homes: Homes) -> None:
    paris, lyon, _ = homes
    on(lyon, "leave").check_returncode()
    paris.ctl("remove", "lyon", "--yes", "--force")
    wait_for(lambda: re.search("(?s)Storage node: removed.*Do not wipe", on(lyon, "status").stdout))


def test_a_host_sees_that_the_gateway_has_stopped(homes: Homes) -> None:
    paris, lyon, _ = homes
    wait_for(lambda: re.search(r"paris +gateway +last heard \d+ s ago", on(lyon, "status").stdout))
    paris.daemons["gateway"].terminate()
    wait_for(lambda: re.search("paris +gateway +stopped", on(lyon, "status").stdout))
