"""A layout that cannot hold the data is refused, and each advised way out of a blocked move keeps every object."""

import os
import pathlib
import re
import shlex
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import BIN, wait_for
from console_browser import check_page, opened, signed_in
from machines import ENVIRONMENT, Machine, hayloft
from playwright.sync_api import Browser, expect
from shares import eventually

MB = 1_000_000


class Homes:
    """Paris has the gateway and 24 MB of objects. The others are started by the tests."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.all = [Machine(directory / name) for name in ("paris", "lyon", "nantes", "lille")]
        self.paris, self.lyon, self.nantes, self.lille = self.all
        self.objects: dict[str, bytes] = {}
        self.s3: Any = None

    def start(self) -> None:
        self.paris.init("--capacity", "1G")
        self.s3 = self.paris.s3(self.paris.ctl("key", "create", "laptop", "--allow-create-bucket"))
        self.s3.create_bucket(Bucket="photos")
        self.put(12, 2 * MB)

    def put(self, count: int, size: int) -> None:
        for _ in range(count):
            key, body = str(len(self.objects)), os.urandom(size)
            self.s3.put_object(Bucket="photos", Key=key, Body=body, IfNoneMatch="*")
            self.objects[key] = body

    def join(self, machine: Machine, capacity: str) -> None:
        machine.join(self.paris.invite(machine.name), "--capacity", capacity)
        wait_for(lambda: any(n.get("machine") == machine.name and n["isUp"] and n.get("stagedRole") for n in self.nodes()))

    def nodes(self) -> Any:
        return self.paris.ctl("status")["nodes"]

    def roles(self) -> set[str]:
        return {node["machine"] for node in self.nodes() if node.get("role")}

    def block(self) -> str:
        """Forces a third copy onto nantes, which is too small, and writes more. Returns the status."""
        self.join(self.lyon, "1G")
        self.paris.ctl("layout", "apply", "--copies", 2)
        self.wait()
        self.join(self.nantes, "10M")
        forced = self.paris.run("layout", "apply", "--copies", 3, "--force")
        assert forced.returncode == 0 and re.search("Warning: nantes .* must store about 24", forced.stdout), forced
        wait_for(lambda: "version 3 cannot finish" in self.paris.run("status").stdout)
        self.put(3, 100_000)
        return self.paris.run("status").stdout

    def follow(self, commands: list[str]) -> None:
        assert commands
        for command in commands:
            done = self.paris.run(*shlex.split(command)[1:])
            assert done.returncode == 0, done

    def wait(self) -> None:
        self.paris.ctl("layout", "wait", "--timeout", "90s")

    def check(self, *holders: Machine) -> None:
        """The move ends with these nodes, and every object is readable with each of them down in turn."""
        self.wait()
        assert self.roles() == {machine.name for machine in holders}
        assert "cannot finish" not in self.paris.run("status").stdout
        for machine in set(self.all) - set(holders):
            if machine.daemons:
                machine.stop()
        for machine in holders:
            machine.stop("storage")
            for key, body in self.objects.items():
                assert self.s3.get_object(Bucket="photos", Key=key)["Body"].read() == body
            machine.start()
            wait_for(lambda: self.paris.nodes_up() == len(holders))


@pytest.fixture
def homes(tmp_path: pathlib.Path) -> Iterator[Homes]:
    made = Homes(tmp_path)
    try:
        made.start()
        yield made
    finally:
        for machine in made.all:
            machine.stop()


def test_an_invitation_does_not_apply_a_layout_that_is_too_small(homes: Homes) -> None:
    paris, lyon = homes.paris, homes.lyon
    command = [str(word) for word in (BIN / "hayloft", *paris.connection(), "invite", "lyon", "--apply")]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT) as invite:
        try:
            assert invite.stderr
            lyon.join(next(line for line in invite.stderr if "hayloft join " in line).split()[3], "--capacity", "15M")
            refusal = invite.stderr.read()
            assert invite.wait(60) == 1
        finally:
            invite.kill()
    assert re.search("lyon .* must store about 24.* MB, more than its capacity of 15.0 MB", refusal), refusal
    assert paris.ctl("layout", "history")["currentVersion"] == 1

    on_lyon, *on_paris = re.findall("`(hayloft [^`]*)`", refusal.split("cannot hold")[1])
    hayloft(*on_lyon.split()[1:], env={"HAYLOFT_DIR": str(lyon.dir)}).check_returncode()
    eventually(lambda: homes.follow(on_paris))
    homes.check(paris, lyon)


def test_a_cancelled_move_discards_its_queue_and_frees_the_new_node(homes: Homes) -> None:
    status = homes.block()
    homes.paris.ctl("layout", "assign", "lyon", "--capacity", "2G")
    assert homes.paris.ctl("layout", "apply", "--version", 4)["state"] == "queued"
    homes.follow(re.findall("`(hayloft layout cancel [^`]*)`", status))
    homes.put(3, 100_000)
    homes.wait()
    assert {role["capacity"] for role in homes.paris.ctl("layout", "show")["roles"]} == {1000 * MB}
    wait_for(lambda: homes.nantes.log("storage").read_text().count("dropped the rows") == 256, 90)
    homes.check(homes.paris, homes.lyon)


def test_the_refusal_to_remove_a_blocking_machine_leads_to_its_removal(homes: Homes) -> None:
    homes.block()
    refused = homes.paris.run("remove", "nantes", "--yes")
    assert refused.returncode == 1
    homes.follow(re.findall("`(hayloft layout [^`]*)`", refused.stdout))
    eventually(lambda: homes.paris.ctl("remove", "nantes", "--yes"))
    homes.check(homes.paris, homes.lyon)


def test_a_larger_machine_replaces_the_one_that_blocks_a_move(homes: Homes) -> None:
    (command,) = re.findall("`(hayloft node replace [^`]*)`", homes.block())
    homes.join(homes.lille, "1G")
    homes.follow([command.replace("NEW", "lille").replace("SIZE", "1G")])
    homes.check(homes.paris, homes.lyon, homes.lille)


def test_a_removal_that_was_queued_before_the_node_filled_up_takes_over(homes: Homes) -> None:
    paris, on_nantes = homes.paris, {"HAYLOFT_DIR": str(homes.nantes.dir)}
    homes.join(homes.lyon, "1G")
    homes.join(homes.nantes, "1G")
    # Local sockets are not limited, and all machines are on this host.
    for source in (paris, homes.lyon):
        source.stop("storage")
        source.disable_local_socket()
        source.start()
    wait_for(lambda: paris.nodes_up() == 3)
    hayloft("bandwidth", "--download", "1Mbit", env=on_nantes).check_returncode()
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "remove", "nantes")
    assert paris.ctl("layout", "apply", "--copies", 2)["state"] == "queued"
    hayloft("capacity", "10M", env=on_nantes).check_returncode()
    homes.check(paris, homes.lyon)
    assert "version 2 is abandoned for version 3, because nantes" in paris.run("events").stdout


def test_the_console_cancels_a_move(homes: Homes, browser: Browser) -> None:
    homes.block()
    with signed_in(homes.paris, browser, homes.paris.admin_token) as context:
        context.add_init_script("localStorage.setItem('hayloft signed in', 'yes')")
        page = opened(homes.paris, context, "layout")
        page.get_by_role("button", name="Cancel the move").click()
        check_page(page)
        page.get_by_role("dialog").get_by_role("button", name="Cancel the move").click()
        expect(page.get_by_text("The move to layout version 3 is cancelled.")).to_be_visible(timeout=30_000)
    homes.check(homes.paris, homes.lyon)
