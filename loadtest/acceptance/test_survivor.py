"""A last survivor stays the cluster until its owner chooses otherwise, also after the nearest mistakes."""

import contextlib
import os
import pathlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from conftest import wait_for
from machines import ENVIRONMENT, Machine, Result, Word, hayloft
from paths import BIN
from pools import INSTALLED_CONFIG
from ports import free_port
from test_machines import CAPACITY, NewMachine, add, refused, settle, text

Objects = dict[str, bytes]
OLD: Objects = {"old small": b"old", "old large": os.urandom(50_000)}
NEW: Objects = {"new small": b"new", "new large": os.urandom(50_000)}


class Homes:
    """Three machines with three copies of `OLD`. Only paris has a gateway, unless `flags` give lyon one."""

    def __init__(self, new: NewMachine, *flags: Word) -> None:
        self.paris = new("paris")
        self.paris.init(*CAPACITY)
        self.lyon, self.nantes = add(self.paris, new("lyon"), *flags), add(self.paris, new("nantes"))
        self.friends = [self.lyon, self.nantes]
        self.key_file: list[Word] = ["--recovery-key-file", self.paris.recovery_key]
        settle(self.paris, 3)
        self.key = self.paris.ctl("key", "create", "laptop", "--allow-create-bucket")
        self.s3(self.paris.s3_url).create_bucket(Bucket="photos")
        self.put(self.paris.s3_url, OLD)
        wait_for(lambda: self.paris.run("verify").returncode == 0)
        self.paris.ctl("meta", "snapshot")

    def s3(self, url: str) -> Any:
        key = {"aws_access_key_id": self.key["accessKeyId"], "aws_secret_access_key": self.key["secretAccessKey"]}
        config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, read_timeout=30)
        return boto3.client("s3", endpoint_url=url, region_name="hayloft", config=config, **key)

    def put(self, url: str, objects: Objects) -> None:
        for key, body in objects.items():
            self.s3(url).put_object(Bucket="photos", Key=key, Body=body)

    def read(self, url: str) -> Objects | None:
        """`None` if the gateway fails."""
        s3 = self.s3(url)
        try:
            keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket="photos").get("Contents", [])]
            return {key: s3.get_object(Bucket="photos", Key=key)["Body"].read() for key in keys}
        except (BotoCoreError, ClientError):
            return None

    def expect(self, url: str, objects: Objects) -> None:
        """The first answer of the gateway must be right."""
        end = time.monotonic() + 90
        while (found := self.read(url)) is None:
            assert time.monotonic() < end, "the gateway does not serve"
            time.sleep(0.2)
        assert found == objects, sorted(found)

    def expect_refusal(self, url: str) -> None:
        assert self.read(url) is None
        with pytest.raises(ClientError) as raised:
            self.put(url, {"refused": b"refused"})
        assert raised.value.response["ResponseMetadata"]["HTTPStatusCode"] == 503

    def recover(self, machine: Machine, *words: Word) -> Result:
        place = ["--prefix", machine.dir] if machine.config("gateway").exists() else machine.options()
        return hayloft("recover", "--last-survivor", *place, *self.key_file, "--no-start", *words)

    def lose_friends(self) -> None:
        """Runs the command on paris, but does not restart it."""
        for machine in self.friends:
            machine.stop()
        wait_for(lambda: "This abandons" in self.recover(self.paris).stderr)
        text(self.recover(self.paris, "--yes"))

    def survive(self) -> None:
        """Continues with paris, and replaces `OLD` by `NEW` there."""
        self.lose_friends()
        reboot(self.paris)
        self.expect(self.paris.s3_url, OLD)
        self.put(self.paris.s3_url, NEW)
        for key in OLD:
            self.s3(self.paris.s3_url).delete_object(Bucket="photos", Key=key)

    def friends_return(self) -> None:
        for machine in self.friends:
            machine.launch()
        wait_for(lambda: sum("layoutEpoch" in node for node in self.paris.ctl("status")["nodes"]) == 3)

    def choose(self, gateway: Machine, name: str, *words: Word) -> Result:
        return gateway.run("layout", "choose", name, *self.key_file, *words)


@pytest.fixture
def homes(new: NewMachine) -> Homes:
    return Homes(new)


def reboot(machine: Machine) -> None:
    machine.stop()
    machine.launch()


def start_gateway_alone(machine: Machine) -> None:
    hidden = machine.config("storage").rename(machine.dir / "storage.hidden")
    machine.launch()
    hidden.rename(machine.config("storage"))


def wait_for_status(machine: Machine, *parts: str) -> None:
    def says_it() -> bool:
        status = " ".join(machine.run("status").stdout.split())
        return all(part in status for part in parts)

    wait_for(says_it)


@contextlib.contextmanager
def pool_gateway(secret: str, log: pathlib.Path) -> Iterator[str]:
    """Starts a gateway that remembers nothing, and yields its URL once it listens."""
    address = f"127.0.0.1:{free_port()}"
    variables = {"HAYLOFT_JOIN_TOKEN": secret, "HAYLOFT_S3_API_API_BIND_ADDR": address}
    variables["HAYLOFT_ADMIN_API_BIND_ADDR"] = f"127.0.0.1:{free_port()}"
    command: list[Any] = [BIN / "hayloft", "gateway", *(["--config", os.devnull] if INSTALLED_CONFIG.exists() else [])]
    with log.open("wb") as output, subprocess.Popen(command, env=ENVIRONMENT | variables, stderr=output) as process:
        try:
            wait_for(lambda: " is up" in log.read_text())
            yield f"http://{address}"
        finally:
            process.kill()


def test_the_survivor_stays_the_cluster_when_the_lost_machines_return(homes: Homes) -> None:
    paris = homes.paris
    homes.survive()
    refused(homes.recover(paris, "--yes"), "the only one of its layout already")
    homes.friends_return()
    reboot(paris)
    homes.expect(paris.s3_url, NEW)
    wait_for_status(paris, "The cluster is split", "--replace --apply", "hayloft layout choose")
    assert "chosen one already" in text(homes.choose(paris, "paris"))


def test_no_gateway_serves_the_returned_machines_while_the_survivor_is_down(homes: Homes, tmp_path: pathlib.Path) -> None:
    paris, log = homes.paris, tmp_path / "pool.log"
    secret = paris.ctl("invite", "pool", "--gateway", "--pool", *homes.key_file)["token"]
    homes.survive()
    homes.friends_return()
    with pool_gateway(secret, log) as pool:
        homes.expect(pool, NEW)
    paris.stop()
    for machine in homes.friends:
        reboot(machine)
    start_gateway_alone(paris)
    with pool_gateway(secret, log) as pool:
        wait_for_status(paris, "was chosen with the recovery key", "Start paris", "hayloft layout choose")
        status = paris.run("status").stdout
        assert "UNAVAILABLE" in status and "hayloft remove" not in status, status
        paris.ctl("layout", "assign", "lyon", "--zone", "lyon", *CAPACITY)
        refused(paris.run("layout", "apply", "--copies", 1), "recovery key")
        for url in (pool, paris.s3_url):
            homes.expect_refusal(url)
        paris.launch()
        for url in (pool, paris.s3_url):
            homes.expect(url, NEW)


def test_the_owner_goes_back_to_the_returned_machines(homes: Homes) -> None:
    paris = homes.paris
    refused(homes.choose(paris, "lyon", "--yes"), "no forced layout splits this cluster")
    homes.survive()
    refused(homes.choose(paris, "lyon", "--yes"), "reports no layout")
    homes.friends_return()
    refused(homes.choose(paris, "lyon"), "abandoned side: paris", "--yes")
    refused(paris.run("layout", "choose", "lyon", "--yes"), "recovery key")
    homes.expect(paris.s3_url, NEW)
    for name, objects in [("lyon", OLD), ("paris", NEW), ("nantes", OLD)]:
        text(homes.choose(paris, name, "--yes"))
        assert homes.read(paris.s3_url) == objects
    homes.put(paris.s3_url, later := {"later": b"later"})

    # This choice does not depend on what is reachable either.
    for machine in homes.friends:
        machine.stop()
    reboot(paris)
    wait_for_status(paris, "was chosen with the recovery key", "Start ")
    paris.start()
    homes.expect_refusal(paris.s3_url)
    homes.friends_return()
    homes.expect(paris.s3_url, OLD | later)

    wait_for_status(paris, "move its metadata database")
    paris.stop("storage")
    for path in (paris.dir / "var/lib/hayloft/meta/db", paris.dir / "var/lib/hayloft/data/recovery"):
        path.rename(path.with_suffix(".abandoned"))
    config = paris.config("storage")
    config.write_text(config.read_text() + '\n[workers]\ntombstone_settle = "2s"\n')
    paris.start()
    wait_for(lambda: paris.ctl("status")["health"]["redundancy"]["copies"] == 3, 120)
    homes.lyon.stop()
    homes.expect(paris.s3_url, OLD | later)


def test_a_friends_gateway_serves_nothing_and_going_back_readmits_its_rows(new: NewMachine) -> None:
    homes = Homes(new, "--gateway")
    paris = homes.paris
    homes.survive()
    wait_for(lambda: paris.ctl("encryption")["state"] == "on", 120)
    homes.friends_return()
    wait_for(lambda: homes.read(homes.lyon.s3_url) is None)
    reboot(paris)
    homes.expect(paris.s3_url, NEW)
    refused(homes.choose(paris, "lyon", "--yes"), "hayloft rotate --readmit --yes --no-wait")
    text(paris.run("rotate", "--readmit", "--yes", "--no-wait", *homes.key_file))
    homes.expect(paris.s3_url, OLD)


def test_a_skipped_restart_stops_s3_instead_of_postponing_the_loss(homes: Homes) -> None:
    paris = homes.paris
    homes.lose_friends()
    text(homes.recover(paris, "--yes"))
    homes.friends_return()
    wait_for_status(paris, "Restart the daemons on paris")
    homes.expect_refusal(paris.s3_url)

    # The request is still there, but the later choice counts.
    text(homes.choose(paris, "lyon", "--yes"))
    homes.put(paris.s3_url, NEW)
    reboot(paris)
    homes.expect(paris.s3_url, OLD | NEW)
    wait_for(lambda: paris.ctl("status")["health"]["redundancy"]["copies"] == 3)


def test_the_command_is_refused_on_a_stopped_machine_while_the_others_run(homes: Homes) -> None:
    for machine in (homes.paris, homes.lyon):
        machine.stop()
        refused(homes.recover(machine, "--yes"), "another node answers")
        machine.start()
    homes.put(homes.paris.s3_url, NEW)
    wait_for(lambda: homes.paris.ctl("status")["health"]["redundancy"]["copies"] == 3)
    homes.expect(homes.paris.s3_url, OLD | NEW)


def test_two_survivors_keep_their_writes_until_the_owner_chooses(homes: Homes) -> None:
    paris, lyon = homes.paris, homes.lyon
    homes.survive()
    paris.stop()
    text(homes.recover(lyon, "--yes"))
    lyon.launch()
    homes.expect(lyon.s3_url, OLD)
    homes.put(lyon.s3_url, later := {"later": b"later"})
    wait_for(lambda: lyon.ctl("encryption")["state"] == "on", 120)
    paris.launch()
    wait_for_status(lyon, "hayloft layout choose paris", "hayloft layout choose lyon")
    reboot(lyon)
    homes.expect(lyon.s3_url, OLD | later)
    assert homes.read(paris.s3_url) in (None, NEW)
    refused(homes.choose(lyon, "paris", "--yes"), "hayloft rotate --readmit --yes --no-wait")
    text(lyon.run("rotate", "--readmit", "--yes", "--no-wait", *homes.key_file))
    homes.expect(lyon.s3_url, NEW)


def test_machines_that_return_during_and_after_their_replacement_change_nothing(homes: Homes, new: NewMachine) -> None:
    paris = homes.paris
    homes.survive()
    homes.friends_return()
    for name in ("lyon", "nantes"):
        successor = new(f"new-{name}")
        successor.join(paris.invite(name, "--replace"), *CAPACITY, "--address", successor.address)
    wait_for(lambda: paris.run("layout", "apply", "--copies", 3).returncode == 0)
    text(paris.run("layout", "wait", "--timeout", "100s"))
    reboot(paris)
    homes.expect(paris.s3_url, NEW)
    for machine in homes.friends:
        machine.stop()
    wait_for(lambda: len(paris.ctl("status")["nodes"]) == 3)
    for machine in homes.friends:
        machine.launch()
    paris.stop()
    start_gateway_alone(paris)
    homes.expect(paris.s3_url, NEW)


def test_a_layout_that_was_forced_without_the_key_has_no_standing_until_it_is_chosen(homes: Homes) -> None:
    paris = homes.paris
    for machine in (paris, *homes.friends):
        machine.stop()
    text(hayloft("storage", "--config", paris.config("storage"), "force-new-cluster", "--yes"))
    paris.launch()
    homes.expect(paris.s3_url, OLD)
    homes.put(paris.s3_url, NEW)
    homes.friends_return()
    wait_for_status(paris, "hayloft layout choose paris")
    paris.stop()
    start_gateway_alone(paris)
    homes.expect(paris.s3_url, OLD)
    paris.start()
    wait_for(lambda: homes.choose(paris, "paris", "--yes").returncode == 0)
    reboot(paris)
    homes.expect(paris.s3_url, OLD | NEW)
