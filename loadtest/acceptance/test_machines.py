"""`hayloft invite`, `remove`, `machines` and their admin API, and what `status` says about machines and bridges."""

import json
import pathlib
import re
import shlex
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import pytest
from conftest import Cluster, wait_for
from machines import Machine, Result, Word, hayloft, parsed

NewMachine = Callable[[str], Machine]
CAPACITY = ("--capacity", "1G")


@pytest.fixture
def paris(new: NewMachine) -> Machine:
    machine = new("paris")
    machine.init(*CAPACITY)
    return machine


def api(machine: Machine, name: str, body: Any = None, token: str | None = None) -> tuple[int, Any]:
    request = urllib.request.Request(
        f"{machine.admin_url}/v2/{name}",
        data=None if body is None else json.dumps(body).encode(),
        headers={"Authorization": f"Bearer {token or machine.admin_token.strip()}"},
    )
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def text(result: Result) -> str:
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def refused(result: Result, *parts: str) -> str:
    output = result.stdout + result.stderr
    assert result.returncode == 1 and all(part in output for part in parts), output
    return output


def run_all(machine: Machine, commands: list[str]) -> None:
    assert commands
    for command in commands:
        limit = ["--timeout", "60s"] if command.endswith("wait") else []
        text(machine.run(*shlex.split(command)[1:], *limit))


def printed_commands(output: str) -> list[str]:
    return re.findall(r"^  (hayloft .*)$", output, re.MULTILINE)


def add(paris: Machine, machine: Machine, *flags: Word, address: str | None = None) -> Machine:
    """Invites, joins and starts a machine. With `address`, that is the only way to dial it."""
    up = paris.nodes_up()
    capacity = () if "--bridge" in flags else CAPACITY
    token = paris.invite(machine.name, *flags)
    parsed(hayloft("join", token, *machine.options(), *capacity, "--address", address or machine.address, "--json"))
    if address:
        machine.disable_local_socket()
    machine.start()
    wait_for(lambda: paris.nodes_up() == up + 1)
    return machine


def settle(machine: Machine, copies: int) -> None:
    run_all(machine, [f"hayloft layout apply --copies {copies}", "hayloft layout wait"])
    wait_for(lambda: machine.ctl("status")["health"]["status"] == "healthy")


def names(machine: Machine, kind: str = "machines") -> list[str]:
    return [item["name"] for item in machine.ctl("machines")[kind]]


def test_an_invitation_is_shown_replaced_and_cancelled(paris: Machine, new: NewMachine) -> None:
    output = text(paris.run("invite", "lyon"))
    (first,) = re.findall(r"hayloft join (hl1-\S+)", output)
    assert "expires at" in output and "gets no key" in output and paris.address in output
    second = paris.ctl("invite", "lyon", "--zone", "south", "--expires-in", "1h")
    assert len(second["replaces"]) == 1
    assert [(item["id"], item["zone"]) for item in paris.ctl("machines")["invitations"]] == [(second["id"], "south")]
    assert re.search(r"lyon +south +storage +\w{8} +invited until", text(paris.run("machines")))

    assert "is cancelled" in text(paris.run("remove", "lyon"))
    assert "already cancelled" in text(paris.run("remove", "lyon"))
    lyon = new("lyon")
    for token in [first, second["token"]]:
        refused(hayloft("join", token, *lyon.options()), "cancelled")
    events = json.dumps(paris.ctl("events"))
    assert "invited the machine" in events and "removed the invitation for" in events and "hl1-" not in events

    refused(paris.run("invite", "PARIS"), "already a member")
    refused(paris.run("invite", "a b"), "name is invalid")
    refused(paris.run("invite", "lyon", "--zone", " "), "zone is invalid")
    refused(paris.run("invite", "lyon", "--expires-in", "31d"), "must last")
    refused(paris.run("invite", "lyon", "--address", "0.0.0.0:1"), "address is invalid")
    refused(paris.run("remove", "nowhere", "--yes"), "hayloft machines")
    assert names(paris, "invitations") == []


def test_only_a_token_with_every_scope_adds_members(paris: Machine) -> None:
    scopes = "GetRoster,CreateInvitation,ImportRoster,RemoveMachine"
    token = paris.ctl("token", "create", "narrow", "--scope", scopes)["secretToken"]
    status, roster = api(paris, "GetRoster", token=token)
    assert (status, roster["secretRetired"], roster["registrar"]["addresses"]) == (200, True, [paris.address])
    assert api(paris, "CreateInvitation", {"name": "lyon"}, token)[0] == 403
    assert api(paris, "ImportRoster", {"roster": roster["roster"]}, token)[0] == 403
    assert api(paris, "ImportRoster", {"roster": roster["roster"]})[1]["confirmed"] == [roster["machines"][0]["node"]]
    for invalid in ["", "?", roster["roster"][:-8]]:
        assert api(paris, "ImportRoster", {"roster": invalid})[0] == 400
    for name, body, code in [
        ("CreateInvitation", {"name": "lyon", "gateway": True}, "NeedsRecoveryKey"),
        ("RemoveMachine", {"name": "paris"}, "RemovalUnsafe"),
        ("RemoveMachine", {"name": "paris", "force": True}, "NeedsRecoveryKey"),
        ("RemoveMachine", {"name": "paris", "force": True, "roster": roster["roster"]}, "NeedsRecoveryKey"),
    ]:
        status, error = api(paris, name, body)
        assert (status, error["code"]) == (409, code)
    assert paris.ctl("layout", "show")["stagedRoleChanges"] == []
    refused(paris.run("remove", "paris", "--yes"), "only copy", "last gateway")


def test_three_homes_are_added_and_one_is_removed(paris: Machine, new: NewMachine) -> None:
    key = paris.ctl("key", "create", "test")
    paris.ctl("bucket", "create", "photos")
    paris.ctl("bucket", "allow", "photos", "--read", "--write", "--key", "test")
    s3, body = paris.s3(key), b"photo" * 100_000
    s3.put_object(Bucket="photos", Key="a", Body=body)

    lyon = add(paris, new("lyon"))
    status = text(paris.run("status"))
    assert re.search(r"lyon .* 1\.0 GB \(staged\)", status)
    assert printed_commands(status) == ["hayloft layout apply --copies 2"]
    refused(paris.run("layout", "apply", "--copies", "3"), "3 copies need 3 storage nodes")
    refused(paris.run("layout", "apply", "--copies", "2", "--version", "9"), "next version is 2")
    assert "stagedParameters" not in paris.ctl("layout", "show")
    nice = new("nice")
    parsed(hayloft("join", paris.invite("nice"), *nice.options(), *CAPACITY, "--address", nice.address, "--json"))
    wait_for(lambda: "Start the storage node on nice" in text(paris.run("status")))
    refused(paris.run("layout", "apply", "--copies", "3"), "start the storage node on nice")
    nice.start()
    wait_for(lambda: paris.nodes_up() == 3)
    assert printed_commands(text(paris.run("status"))) == ["hayloft layout apply --copies 3"]
    settle(paris, 3)
    assert "Nothing to apply" in text(paris.run("layout", "apply", "--copies", "3"))
    assert "nextSteps" not in paris.ctl("status")
    assert sorted(paris.ctl("layout", "show")["hostnames"].values()) == ["lyon", "nice", "paris"]
    assert len(paris.ctl("worker", "list", "--node", "nice")["success"]) == 1

    lyon.stop()
    wait_for(lambda: paris.nodes_up() == 2)
    refused(paris.run("remove", "nice", "--yes"), "no quorum", "lyon")
    lyon.start()
    wait_for(lambda: paris.ctl("status")["health"]["status"] == "healthy")
    refused(paris.run("remove", "nice"), "part of the layout", "--yes")
    commands = printed_commands(text(paris.run("remove", "nice", "--yes")))
    assert commands == ["hayloft layout apply --copies 2", "hayloft layout wait"]
    status = text(paris.run("status"))
    assert re.search(r"nice .*REMOVED", status) and printed_commands(status) == commands
    paris.ctl("layout", "revert", "--yes")
    assert printed_commands(text(paris.run("remove", "nice"))) == commands
    run_all(paris, commands)
    assert names(paris) == ["lyon", "paris"]
    wait_for(lambda: paris.ctl("status")["health"]["status"] == "healthy")
    assert len(paris.ctl("status")["nodes"]) == 2

    advice = refused(paris.run("remove", "lyon", "--yes"), "never be changed again")
    run_all(paris, re.findall(r"`(hayloft [^`]*)`", advice))
    assert printed_commands(text(paris.run("remove", "lyon", "--yes"))) == []
    assert s3.get_object(Bucket="photos", Key="a")["Body"].read() == body


@pytest.mark.parametrize(("copies", "risk"), [(1, "only copy"), (2, "writes would fail")])
def test_the_printed_commands_finish_a_forced_removal(copies: int, risk: str, paris: Machine, new: NewMachine) -> None:
    for name in ["lyon", "nice"]:
        add(paris, new(name))
    settle(paris, copies)
    refused(paris.run("remove", "nice", "--yes"), risk)
    run_all(paris, printed_commands(text(paris.run("remove", "nice", "--yes", "--force"))))
    wait_for(lambda: paris.ctl("status")["health"]["status"] == "healthy")


def test_a_removed_machine_is_replaced_by_one_that_joins(paris: Machine, new: NewMachine) -> None:
    for name in ["lyon", "nice"]:
        add(paris, new(name))
    settle(paris, 3)
    paris.ctl("remove", "nice", "--yes")
    add(paris, new("lille"))
    assert printed_commands(text(paris.run("status")))[0] == "hayloft layout apply --copies 3"
    run_all(paris, ["hayloft node replace nice lille --apply", "hayloft layout wait"])
    assert names(paris) == ["lille", "lyon", "paris"]


def test_a_gateway_is_invited_and_removed_with_the_recovery_key(paris: Machine, new: NewMachine) -> None:
    refused(paris.run("invite", "lyon", "--gateway"), "needs the cluster's recovery key")
    other = new("other")
    parsed(hayloft(*other.init_command(), "--json"))
    refused(paris.run("invite", "lyon", "--gateway", "--recovery-key-file", other.recovery_key), "another cluster")
    paris.invite("lyon", "--gateway")
    lyon = add(paris, new("lyon"), "--gateway")
    assert names(paris, "invitations") == []
    assert "lyon" in [node["machine"] for node in paris.ctl("status")["nodes"] if "stagedRole" in node]
    lyon.invite("friend")

    key = ["--recovery-key-file", paris.recovery_key]
    refused(lyon.run("remove", "lyon", "--yes", *key), "another machine's gateway")
    refused(paris.run("remove", "lyon", "--yes"), "needs the cluster's recovery key")
    removed = paris.ctl("remove", "lyon", "--yes", *key)
    assert (len(removed["keys"]), removed["delivery"]["unconfirmed"], removed["nextSteps"]) == (3, [], [])
    assert (names(paris), names(paris, "invitations")) == (["paris"], [])
    assert paris.ctl("layout", "show")["stagedRoleChanges"] == []
    wait_for(lambda: lyon.run("bucket", "create", "late").returncode != 0, timeout=10)
    assert 'invite the machine "lyon" with a gateway' in text(paris.run("events"))


def test_a_gateway_that_is_added_to_a_member_shares_its_name(paris: Machine, new: NewMachine) -> None:
    lyon = add(paris, new("lyon"), "--zone", "south")
    output = text(paris.run("invite", "lyon", "--gateway", "--recovery-key-file", paris.recovery_key))
    lyon.join(*re.findall(r"sudo hayloft join (.*)", output)[0].split())
    assert re.search(r"lyon +south +storage, gateway", text(paris.run("machines")))
    refused(paris.run("invite", "lyon", "--gateway"), "already a member")


def test_a_stopped_gateway_is_no_spare(paris: Machine, new: NewMachine) -> None:
    lyon = add(paris, new("lyon"), "--gateway")
    add(paris, new("nice"))
    settle(paris, 3)
    wait_for(lambda: "1 more can fail" in text(paris.run("status")))
    lyon.stop("gateway")
    wait_for(lambda: "0 more can fail" in text(paris.run("status")))
    assert any("The gateway on lyon is down" in warning for warning in paris.ctl("status")["health"]["warnings"])
    lyon.start()
    wait_for(lambda: "1 more can fail" in text(paris.run("status")))


def test_the_workers_of_a_new_gateway_are_listed_without_errors(paris: Machine) -> None:
    listed = paris.ctl("worker", "list")
    errors = {worker["name"]: worker["errors"] for worker in listed["gateway"]}
    assert {"lifecycle", "migration", "encryption"} <= errors.keys() and not any(errors.values()), listed
    assert len(listed["success"]) == 1
    assert "gateway: lifecycle" in text(paris.run("worker", "info", "lifecycle"))
    assert "gateway" not in paris.ctl("worker", "list", "--node", "paris")
    assert "gateway" not in api(paris, "ListWorkers?extended=false", {})[1]


def test_bridges_are_shown_and_the_only_one_is_kept(paris: Machine, new: NewMachine, closed_address: str) -> None:
    lyon = add(paris, new("lyon"), address=closed_address)
    add(paris, new("nice"), address=closed_address)
    settle(paris, 3)

    def warnings() -> list[str]:
        return [warning for warning in paris.ctl("status")["health"].get("warnings", []) if "capacity" not in warning]

    wait_for(lambda: any("only bridge" in warning for warning in warnings()))
    status = text(paris.run("status", "--details"))
    assert re.search(r"lyon +.*nice.* +through paris", status) and re.search(r"nice +paris +reversed", status), status
    assert "0 more can fail" in status and "Problems" not in status
    ids = {node["machine"]: node["id"] for node in paris.ctl("status")["nodes"]}
    links = {"-".join(link["zones"]): link["via"] for link in api(paris, "GetClusterTopology")[1]["links"]}
    assert links == {"lyon-nice": [ids["paris"]], "lyon-paris": [], "nice-paris": []}
    refused(paris.run("remove", "paris", "--yes"), "only bridge between")

    vps = add(paris, new("vps"), "--bridge")
    # Existing connections stay on paris, and no hole is punched on loopback.
    remaining = [["half of its uplink"], ["only gateway"]]
    wait_for(lambda: [re.findall("half of its uplink|only gateway", warning) for warning in warnings()] == remaining)
    assert re.search(r"vps +\S+ +bridge only +up", text(paris.run("status", "--details")))
    refused(paris.run("layout", "assign", "vps", "-z", "cloud", "-c", "1G"), "bridge only")
    assert paris.ctl("invite", "next")["registrar"]["name"] == "paris"
    assert paris.ctl("invite", "next", "--address", vps.address)["registrar"]["name"] == "vps"

    lyon.stop()
    unconfirmed = paris.ctl("remove", "vps", "--yes", "--force")["delivery"]["unconfirmed"]
    assert [node["id"] for node in unconfirmed] == [ids["lyon"]]


def test_machines_are_invited_only_after_a_conversion(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    own_cluster.encrypted = False
    cluster = own_cluster.start()
    admin = cluster.info["admin"]
    env = {"HAYLOFT_ADMIN_URL": admin["url"], "HAYLOFT_ADMIN_TOKEN": admin["token"]}
    assert "init --existing" in text(hayloft("machines", env=env))
    roster = parsed(hayloft("machines", "--json", env=env))
    assert roster["roster"] is None and roster["gatewayId"] in [user["id"] for user in roster["usingSecret"]]
    for command in ["invite", "remove"]:
        refused(hayloft(command, "lyon", env=env), "init --existing")

    config = cluster.info["config"][cluster.processes("gateway")[0]["name"]]
    key = ["--recovery-key-file", tmp_path / "recovery-key"]
    text(hayloft("init", "--existing", "--config", config, "--prefix", tmp_path / "home", *key))
    refused(hayloft("invite", "lyon", env=env), "--finish")
    assert "conversion to a roster is not finished" in text(hayloft("status", env=env))
    assert "Not converted: the gateway" in text(hayloft("machines", env=env))


def test_a_gateway_waits_for_its_own_node_before_it_follows_a_forced_layout(paris: Machine, new: NewMachine) -> None:
    lyon, nice = add(paris, new("lyon"), "--gateway"), add(paris, new("nice"))
    settle(paris, 3)
    for machine in (paris, lyon, nice):
        machine.stop()
    text(hayloft("storage", "--config", paris.config("storage"), "force-new-cluster", "--yes"))
    paris.start()
    wait_for(lambda: paris.run("health").returncode == 0)
    refused(paris.run("remove", "nice"), "writes that this cluster lacks")

    lyon.disable_local_socket()
    lyon.launch()
    lyon.stop("storage")
    wait_for(lambda: lyon.run("status").returncode == 0 and lyon.nodes_up() == 1)
    lyon.start()
    wait_for(lambda: "refusing a layout that was forced" in lyon.log("gateway").read_text())
    wait_for(lambda: "was forced into a cluster of its own" in lyon.run("status").stdout)


def test_a_recovered_machine_adopts_a_forced_layout_and_starts_no_empty_cluster(paris: Machine, new: NewMachine) -> None:
    lyon, nice, brest = add(paris, new("lyon")), add(paris, new("nice")), new("brest")
    paris.ctl("bucket", "create", "photos")
    settle(paris, 3)
    for machine in (paris, lyon, nice):
        machine.stop()
    text(hayloft("storage", "--config", lyon.config("storage"), "force-new-cluster", "--yes"))
    lyon.start()
    key: list[Word] = ["--recovery-key-file", paris.recovery_key]
    place = ["--name", "brest", "--address", brest.address, "--peer", lyon.address]
    node = parsed(hayloft("recover", *place, *key, *brest.options(), "--json"))["nodeId"]
    brest.launch()
    wait_for(lambda: "already has a layout" in brest.run("status").stdout and brest.nodes_up() == 2)
    brest.ctl("layout", "assign", node, "--zone", "brest", *CAPACITY)
    refused(brest.run("layout", "apply", "--copies", 1), "already has a layout")
    for lost in ("paris", "nice"):
        brest.ctl("remove", lost, "--force", "--yes", *key)
    wait_for(lambda: "photos" in brest.run("bucket", "list").stdout)
