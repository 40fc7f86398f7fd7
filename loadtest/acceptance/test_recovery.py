"""The loss of the machine with the only gateway and the only open port, repaired by following what the commands print."""

import pathlib
import shlex

import manual_pages
import pytest
from conftest import BIN, wait_for
from machines import Word, hayloft, parsed
from manual import run
from test_setup import NewMachine, fake_systemd, fetch, refused, settings, store, three_copies


def test_closed_survivors_are_given_a_machine_at_a_new_address(new: NewMachine, closed_address: str) -> None:
    paris, survivors, spare = new("paris"), [new("lyon"), new("nantes")], new("spare")
    paris.init()
    key, body = store(paris)
    for machine in survivors:
        machine.join_closed(paris.invite(machine.name), closed_address)
    three_copies(paris, "hayloft layout apply --copies 3")
    paris.stop()

    def next_commands() -> list[list[str]]:
        return [
            shlex.split(command)[1:] for step in spare.ctl("status").get("nextSteps", []) for command in step["commands"]
        ]

    key_file: list[Word] = ["--recovery-key-file", paris.recovery_key]
    printed = hayloft("recover", "--name", "newbox", "--address", spare.address, *key_file, *spare.options()).stdout
    spare.start()
    (add_peer,) = next_commands()
    assert add_peer == ["add-peer", spare.address] and shlex.join(add_peer) in printed
    for machine in survivors:
        assert "Restart hayloft-storage" in hayloft(*add_peer, "--prefix", machine.dir).stdout
        machine.stop()
        machine.start()
    wait_for(lambda: spare.nodes_up() == 3)
    wait_for(lambda: "run `hayloft recover` on this machine" in str(spare.ctl("status")["health"]["advice"]))
    wait_for(lambda: parsed(hayloft("recover", *key_file, "--prefix", spare.dir, "--json"))["changed"])
    assert fetch(spare, key) == body

    assign, remove = next_commands()
    assert "hayloft layout assign" in printed and "hayloft remove NAME --yes" in printed
    assert assign[:2] == ["layout", "assign"] and remove == ["remove", "paris", "--yes"]
    spare.ctl(*assign)
    spare.ctl(*remove, *key_file)
    assert next_commands() == [["layout", "apply", "--copies", "3"], ["layout", "wait"]]
    for command in next_commands():
        spare.ctl(*command)
    zones = {role["zone"] for role in spare.ctl("layout", "show")["roles"]}
    assert zones == {"lyon", "nantes", settings(spare, "gateway")["zone"]} and fetch(spare, key) == body
    wait_for(lambda: 'revoke the machine "paris"' in spare.run("events").stdout)
    for _ in range(2):
        spare.ctl("invite", "lille", "--gateway", *key_file)
    wait_for(lambda: 'revoke the invitation for "lille"' in spare.run("events").stdout)


def test_a_peer_is_added_once_and_running_daemons_are_restarted(new: NewMachine, closed_address: str) -> None:
    machine = new("paris")
    add_peer: list[Word] = ["add-peer", closed_address, "--prefix", machine.dir, "--json"]
    refused(hayloft(*add_peer), "not a member")
    parsed(hayloft(*machine.init_command(), "--json"))
    assert parsed(hayloft(*add_peer))["changed"] and not parsed(hayloft(*add_peer))["changed"]
    assert "cannot be reached now" in parsed(hayloft(*add_peer))["warnings"][0]
    assert settings(machine, "storage")["bootstrap_peers"] == [closed_address]
    assert settings(machine, "gateway")["storage_peers"] == [closed_address, machine.address]
    env, log = fake_systemd(machine)
    log.with_name("start.hayloft-storage").touch()
    parsed(hayloft(*add_peer, env=env))
    assert log.read_text() == "restart hayloft-storage\n"


def test_a_survivor_behind_nat_names_the_lost_bridge(tmp_path: pathlib.Path) -> None:
    if reason := run.obstacle():
        pytest.skip(reason)
    page = """<!-- test:
three_homes; unplug paris
typed lyon 'hayloft recover'
says() { on lyon hayloft status >/run/status || true; grep "$1" /run/status; }
eventually says 'nantes.*every bridge to it is down: paris'
open_port lyon
on lyon sed -i -E 's/^#?rpc_public_addr.*/rpc_public_addr = "lyon.example.org:3901"/' /etc/hayloft/storage.toml
on lyon systemctl restart hayloft-storage
on nantes hayloft add-peer lyon.example.org
eventually says 'All data is available'
-->
"""
    result = run.run(manual_pages.script("lost bridge", page), BIN, tmp_path)
    assert result.returncode == 0, result.stdout
