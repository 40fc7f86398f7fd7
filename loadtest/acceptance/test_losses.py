"""One command recovers from each loss of a disk or of machines, and buckets, keys and names stay."""

import json
import os
import pathlib
import shutil
import subprocess
from typing import Any

import pytest
from conftest import wait_for
from playwright.sync_api import Browser, expect
from shares import eventually
from test_restore import objects, put
from test_server import KEY, NewServer, Server, new_server
from test_volumes import is_healthy, mounted

__all__ = ["new_server"]
FAST = {"HAYLOFT_WORKERS_DOWN_AFTER": "5s", "HAYLOFT_WORKERS_TOMBSTONE_SETTLE": "2s"}
FILES = {f"file {n}": os.urandom(n * 10_000) for n in range(30)}


def ask(gateway: Server, *words: str) -> Any:
    return json.loads(gateway.run("--json", *words))


def join(gateway: Server, server: Server, *words: str) -> None:
    eventually(lambda: server.start(**FAST, HAYLOFT_JOIN_TOKEN=ask(gateway, "invite", server.dir.name, *words)["token"]))
    server.ready()


def disk(server: Server) -> pathlib.Path:
    return server.dir.with_suffix(".disk")


def recovery_key(server: Server) -> pathlib.Path:
    return server.dir.with_name("recovery.key")


def filled_cluster(servers: list[Server]) -> list[Server]:
    """The first server has the only gateway, and the only address that the others know."""
    first = servers[0]
    for server in servers:
        server.options += [f"--data={disk(server)}", "--capacity=1G"]
    first.start(**KEY, **FAST, HAYLOFT_BUCKETS="photos", HAYLOFT_NAME="paris", HAYLOFT_PUBLIC_ADDRESS=first.rpc).ready()
    recovery_key(first).touch(0o600)
    recovery_key(first).write_text(key := first.run("recovery-key", "export"))
    first.run("recovery-key", "remove", given=key)
    for server in servers[1:]:
        join(first, server)
    eventually(lambda: first.run("layout", "apply", "--copies", "3"))
    first.run("layout", "wait")
    put(first.client(), FILES)
    eventually(lambda: first.run("verify"))
    first.run("meta", "snapshot")
    return servers


@pytest.fixture
def homes(new_server: NewServer) -> list[Server]:
    return filled_cluster([new_server(name) for name in ("paris", "lyon", "nantes")])


def destroy(server: Server, keep_disk: bool = False) -> None:
    server.stop()
    shutil.rmtree(server.dir)
    if not keep_disk:
        shutil.rmtree(disk(server))


def accept_loss(gateway: Server) -> None:
    """A verification fails for the writes that a forced layout may have lost, until each such warning is accepted."""

    def losses() -> list[str]:
        warnings = ask(gateway, "status")["health"].get("warningDetails", [])
        return [warning["id"] for warning in warnings if warning["kind"] == "WritesAbandoned"]

    wait_for(losses)
    gateway.run("verify", code=1)
    gateway.run("accept", *losses())


def check_recovered(gateway: Server) -> None:
    def is_complete() -> bool:
        nodes = [node for node in ask(gateway, "status")["nodes"] if not node.get("removed")]
        return sorted(node["machine"] for node in nodes) == ["lyon", "nantes", "paris"] and all(n["role"] for n in nodes)

    wait_for(is_complete, 150)
    gateway.run("layout", "wait")
    assert ask(gateway, "layout", "show")["parameters"]["replicationFactor"] == 3
    eventually(lambda: gateway.run("verify"))
    assert objects(gateway.client()) == FILES


@pytest.mark.parametrize("keep_disk", [False, True])
def test_one_invitation_replaces_a_friends_machine(homes: list[Server], keep_disk: bool) -> None:
    paris, lyon, _ = homes
    assert "lyon is up" in paris.run("invite", "lyon", "--replace", code=1)
    assert "no machine is named" in paris.run("invite", "lion", "--replace", code=1)
    destroy(lyon, keep_disk)
    assert "--replace" in paris.run("invite", "lyon", code=1)
    join(paris, lyon, "--replace")
    check_recovered(paris)
    wait_for(lambda: is_healthy(paris))


def test_a_replacement_keeps_the_zone_of_the_role(homes: list[Server]) -> None:
    paris, lyon, _ = homes
    paris.run("layout", "assign", "lyon", "--zone", "rhone")
    paris.run("layout", "apply", "--version", str(ask(paris, "layout", "show")["version"] + 1))
    paris.run("layout", "wait")
    destroy(lyon)
    eventually(lambda: paris.run("invite", "lyon", "--replace"))
    assert ask(paris, "invite", "lyon", "--replace")["zone"] == "rhone"


def test_the_status_says_what_blocks_a_replacement(homes: list[Server]) -> None:
    paris, lyon, _ = homes
    paris.run("layout", "assign", "nantes", "--capacity", "500M")
    destroy(lyon)
    join(paris, lyon, "--replace")
    wait_for(lambda: "hayloft layout revert --yes" in paris.run("status"))
    paris.run("layout", "revert", "--yes")
    check_recovered(paris)


@pytest.mark.parametrize("keep_disk", [False, True])
def test_the_first_machine_returns_with_the_recovery_key(homes: list[Server], keep_disk: bool) -> None:
    paris = homes[0]
    destroy(paris, keep_disk)
    variables = {**FAST, "HAYLOFT_NAME": "paris", "HAYLOFT_RECOVERY_KEY_FILE": str(recovery_key(paris))}
    if not keep_disk:
        assert "no new cluster was created" in paris.fails(**variables)
    paris.start(**variables, HAYLOFT_PUBLIC_ADDRESS=paris.rpc).ready()
    check_recovered(paris)


@pytest.mark.parametrize("number", [0, 1], ids=["gateway", "friend"])
def test_the_last_survivor_continues_with_buckets_and_keys(homes: list[Server], number: int) -> None:
    survivor = homes.pop(number)
    command = ["recover", "--last-survivor", "--recovery-key-file", str(recovery_key(survivor))]
    assert "another node answers" in survivor.run(*command, "--yes", code=1)
    for server in homes:
        destroy(server)
    wait_for(lambda: "This abandons" in survivor.run(*command, code=1))
    done = survivor.run(*command, "--yes")
    assert "--replace --apply" in done and "Nothing was changed" not in done
    # The next command waits for the restart.
    survivor.run("bucket", "list")
    assert "Hayloft is ready" in survivor.log.read_text().partition("Restarting the daemons")[2]
    assert objects(survivor.client()) == FILES
    accept_loss(survivor)

    names, output = [server.dir.name for server in homes], survivor.dir.with_name("tokens")
    words, variables = survivor.command("invite", *names, "--replace", "--apply", "--address", survivor.rpc)
    with output.open("w") as printed, subprocess.Popen(words, env=variables, stderr=printed) as invite:
        try:
            wait_for(lambda: "Waiting" in output.read_text() or invite.poll() is not None)
            for server, text in zip(homes, output.read_text().split("hayloft join ")[1:], strict=True):
                server.start(**FAST, HAYLOFT_JOIN_TOKEN=text.split()[0])
            assert invite.wait(120) == 0, output.read_text()
        finally:
            invite.kill()
    check_recovered(survivor)


def test_nothing_is_purged_while_a_disk_is_missing(new_server: NewServer) -> None:
    server = new_server()
    disks = [server.dir.with_suffix(f".disk{n}") for n in range(2)]
    server.options += ["--capacity=1G", *(f"--data={path}" for path in disks)]
    server.start(**KEY, HAYLOFT_BUCKETS="photos").ready()
    put(server.client(), FILES)
    server.stop()
    unmounted = disks[1].rename(disks[1].with_suffix(".unmounted"))
    disks[1].mkdir()
    server.start().ready()

    def unreadable_blocks() -> list[str]:
        return [error["blockHash"] for errors in ask(server, "block", "errors")["success"].values() for error in errors]

    wait_for(unreadable_blocks)
    assert f"{disks[1]} of" in server.run("block", "purge", *unreadable_blocks(), "--yes", code=1)
    server.stop()
    unmounted.replace(disks[1])
    assert objects(server.start().ready().client()) == FILES


def test_a_volume_of_another_cluster_than_the_key_says_so(new_server: NewServer) -> None:
    servers = [new_server(name).start().ready() for name in ("one", "two")]
    keys = [server.run("recovery-key", "export").strip() for server in servers]
    servers[0].stop()
    servers[0].start(HAYLOFT_RECOVERY_KEY=keys[1]).ready()
    wait_for(lambda: "another cluster than" in servers[0].run("--json", "status"))
    third = new_server("three")
    third.start(HAYLOFT_RECOVERY_KEY=keys[0], HAYLOFT_NAME="one", HAYLOFT_PUBLIC_ADDRESS=third.rpc)
    wait_for(lambda: "It waits" in third.log.read_text())
    third.stop()
    assert "start on an empty volume" in third.fails(HAYLOFT_RECOVERY_KEY=keys[1])


def test_several_survivors_keep_what_any_of_them_has(new_server: NewServer) -> None:
    servers = filled_cluster([new_server(name) for name in ("paris", "lyon", "nantes", "lille")])
    paris, lyon = servers[:2]
    ids = {node["machine"]: node["id"][:16] for node in ask(paris, "status")["nodes"]}
    for server in servers:
        server.stop()
    paris.run("storage", "force-new-cluster", "--with", ids["lyon"], "--yes")
    lyon.run("storage", "force-new-cluster", "--with", ids["paris"], "--yes")
    lyon.start(**FAST)
    paris.start(**FAST).ready()
    wait_for(lambda: ask(paris, "status")["health"]["storageNodesUp"] == 2)
    accept_loss(paris)
    eventually(lambda: paris.run("verify"))
    assert objects(paris.client()) == FILES


def test_the_console_accepts_a_new_disk_but_not_a_bare_mount_point(homes: list[Server], browser: Browser) -> None:
    paris, lyon, _ = homes
    lyon.stop()
    shutil.rmtree(disk(lyon))
    disk(lyon).mkdir()
    lyon.start(**FAST).ready()
    with browser.new_context(base_url=f"http://127.0.0.1:{paris.admin_port}") as context:
        token = (paris.dir / "etc/hayloft/admin_token").read_text().strip()
        context.request.post("/session", data={"token": token}, headers={"x-hayloft-console": "1"})
        page = context.new_page()
        page.goto("/#/cluster")
        page.get_by_role("button", name="Use a new disk").click()
        page.get_by_role("button", name="Use new disk").click()
        expect(page.get_by_role("dialog")).to_contain_text("no separate disk is mounted")
        disk(lyon).rmdir()
        with mounted(disk(lyon), "tmpfs"):
            page.get_by_role("button", name="Use new disk").click()
            expect(page.get_by_text("lyon is filling its new disk")).to_be_visible()
            wait_for(lambda: is_healthy(paris), 120)
            check_recovered(paris)
            lyon.stop()
