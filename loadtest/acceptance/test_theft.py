"""A lost, stolen or removed gateway: every revocation has the same effects, and the nearest mistakes do no harm."""

import json
import signal
import threading
import time
import urllib.error
import urllib.request
from typing import Any

import pytest
from conftest import wait_for
from feeds import Receiver
from machines import Machine, Word, hayloft, parsed
from shares import eventually
from test_alerts import REPORT_SECONDS
from test_losses import FAST, FILES, ask, check_recovered, destroy, homes, recovery_key
from test_machines import CAPACITY, NewMachine, add, api, names, paris, refused, settle, text
from test_restore import objects
from test_revocation import EXPIRE_ALL, add_gateway, run_with_mock, signed
from test_server import KEY, PASSWORD, USER, NewServer, Server, error_of, new_server
from test_volumes import is_healthy

__all__ = ["homes", "new_server", "paris"]
NEW_SECRET = "a secret that the thief lacks"
STOPPED = "its background jobs and alerts have stopped"


def token_status(server: Server, token: str) -> int:
    url = f"http://127.0.0.1:{server.admin_port}/v2/ListBuckets"
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def refusal_of(server: Server, secret: str = PASSWORD) -> str:
    return error_of(server.client(USER, secret).list_objects_v2, Bucket="photos")["Code"]


def reinstall(server: Server, keep_disk: bool, **variables: str) -> None:
    destroy(server, keep_disk)
    key = {"HAYLOFT_RECOVERY_KEY": recovery_key(server).read_text().strip()}
    server.start(**FAST, **key, **variables, HAYLOFT_NAME="paris", HAYLOFT_PUBLIC_ADDRESS=server.rpc).ready()


def pause_clients(server: Server) -> str:
    return server.run("review", "pause-clients", "--yes", "--recovery-key-file", str(recovery_key(server)))


def restart(server: Server, secret: str) -> None:
    server.stop()
    server.start(**FAST, HAYLOFT_ACCESS_KEY=USER, HAYLOFT_SECRET_KEY=secret).ready()


def check_jobs_wait_for_the_review(server: Server, webhook: Receiver) -> None:
    """`webhook` gets the events of the bucket `logs`, which has lifecycle rules."""
    s3 = server.client()
    s3.put_object(Bucket="logs", Key="old", Body=b"1")
    server.run("bucket", "set", "logs", "lifecycle", json.dumps(EXPIRE_ALL))
    time.sleep(5)
    assert "old" in objects(s3, "logs") and not webhook.keys() and not is_healthy(server)
    assert "resumed: target/phone, lifecycle/logs." in server.run("review", "confirm", "--all")
    wait_for(lambda: webhook.keys() == {"old"} and not objects(s3, "logs"), 120)
    assert server.run("review", "confirm", "--all") == "Nothing is paused or waiting for review.\n"


@pytest.mark.parametrize("loss", ["machine", "system disk", "all but a friend"])
def test_every_recovery_rotates_the_keys_and_pauses_jobs(homes: list[Server], loss: str) -> None:
    server, lyon, nantes = homes
    with Receiver() as webhook:
        server.client().create_bucket(Bucket="logs")
        server.run("target", "add", "phone", "--webhook", webhook.url, "--all-buckets")
        server.run("bucket", "notify", "logs", "--to", "phone")
        server.run("bucket", "set", "logs", "lifecycle", json.dumps(EXPIRE_ALL).replace("2020", "2099"))
        eventually(lambda: server.run("verify"))
        webhook.accepted.clear()
        if loss == "all but a friend":
            destroy(server)
            destroy(nantes)
            server, command = lyon, ["recover", "--last-survivor", "--recovery-key-file", str(recovery_key(lyon))]
            wait_for(lambda: "This abandons" in server.run(*command, code=1))
            server.run(*command, "--yes")
        else:
            reinstall(server, loss == "system disk", **KEY)
            assert "hayloft review confirm --all" in server.log.read_text()
        assert ask(server, "encryption")["generation"] == 2
        server.stop()
        server.start(**FAST).ready()
        check_jobs_wait_for_the_review(server, webhook)
    assert objects(server.client()) == FILES


def test_an_owner_locks_out_a_thief_and_returns_to_service(homes: list[Server]) -> None:
    server = homes[0]
    tokens = [
        ask(server, "token", "create", "anna")["secretToken"],
        (server.dir / "etc/hayloft/admin_token").read_text().strip(),
    ]
    reinstall(server, False, **KEY)
    mistake = ["remove", "paris", "--force", "--yes", "--pause-clients", "--recovery-key-file", str(recovery_key(server))]
    assert "hayloft review pause-clients" in server.run(*mistake, code=1)
    check_recovered(server)
    assert "hayloft review pause-clients" in server.run(*mistake, code=1)
    assert [token_status(server, token) for token in tokens] == [200, 403]

    for _ in range(2):
        assert f"paused  key/{USER}" in pause_clients(server)
        assert (refusal_of(server), token_status(server, tokens[0])) == ("InvalidAccessKeyId", 403)
    restart(server, PASSWORD)
    assert (refusal_of(server), token_status(server, tokens[0])) == ("InvalidAccessKeyId", 403)

    restart(server, NEW_SECRET)
    assert objects(server.client(USER, NEW_SECRET)) == FILES and token_status(server, tokens[0]) == 403
    server.run("token", "delete", "anna", "--yes")
    fresh = ask(server, "token", "create", "anna")["secretToken"]
    assert "The review has ended" in server.run("review", "confirm", "--all")
    assert [token_status(server, token) for token in [*tokens, fresh]] == [403, 403, 200]
    assert refusal_of(server) == "SignatureDoesNotMatch"
    wait_for(lambda: is_healthy(server), 120)


def test_a_second_recovery_and_an_early_secret_revive_no_stolen_key(new_server: NewServer) -> None:
    server = new_server()
    server.options += [f"--data={server.dir.with_suffix('.disk')}", "--capacity=1G"]
    server.start(**KEY, HAYLOFT_BUCKETS="photos").ready().client().put_object(Bucket="photos", Key="cat", Body=b"1")
    recovery_key(server).touch(0o600)
    recovery_key(server).write_text(server.run("recovery-key", "export"))
    reinstall(server, True, **KEY)
    pause_clients(server)
    reinstall(server, True, HAYLOFT_ACCESS_KEY=USER, HAYLOFT_SECRET_KEY="declared too early")
    assert "Access keys and admin tokens are paused too" in server.log.read_text()
    wait_for(lambda: "a new one to replace it" in server.run("--json", "status"))
    assert refusal_of(server) == "InvalidAccessKeyId"
    restart(server, NEW_SECRET)
    assert objects(server.client(USER, NEW_SECRET)) == {"cat": b"1"} and refusal_of(server) == "SignatureDoesNotMatch"


def test_a_lost_machine_that_returns_changes_nothing(paris: Machine, new: NewMachine) -> None:
    lyon, nice, spare = add(paris, new("lyon")), add(paris, new("nice")), new("spare")
    settle(paris, 3)
    key = paris.ctl("key", "create", "laptop", "--allow-create-bucket")
    paris.s3(key).create_bucket(Bucket="photos")
    key_file: list[Word] = ["--recovery-key-file", paris.recovery_key]
    recover: list[Word] = ["recover", "--name", "paris", "--peer", lyon.address, *key_file, *spare.options()]
    parsed(hayloft(*recover, "--replace", "--address", spare.address, *CAPACITY, "--json"))
    spare.start()
    wait_for(lambda: spare.nodes_up() == 4)
    refused(hayloft(*recover), "still running")
    paris.s3(key).put_object(Bucket="photos", Key="cat", Body=b"1")

    paris.stop()
    wait_for(lambda: "hayloft review" in hayloft(*recover).stdout)
    # The nodes connect to a recovered machine one by one, and the confirmation waits for them.
    nice.stop()
    threading.Timer(2, nice.launch).start()
    assert text(spare.run("review", "confirm", "--all")).startswith("Kept, and never paused: ")
    assert not parsed(hayloft(*recover, "--json"))["changed"]
    assert (spare.ctl("encryption")["generation"], spare.ctl("review")["isOpen"]) == (2, False)

    paris.launch()
    wait_for(lambda: STOPPED in paris.log("gateway").read_text())
    own = spare.ctl("machines")["gatewayId"]
    refused(paris.run("remove", "paris", "--force", *signed(paris)), "was removed")
    refused(paris.run("review", "confirm", "--all"), "was removed")
    refused(paris.run("review", "pause-clients", *signed(paris)), "was removed")
    wait_for(lambda: "was removed" in hayloft("recover", *key_file, *paris.options()).stderr)
    refused(spare.run("remove", own, "--force", *signed(paris)), "even with --force", "hayloft review pause-clients")
    assert objects(spare.s3(key)) == {"cat": b"1"}


def test_nothing_removes_the_only_running_gateway(paris: Machine, new: NewMachine) -> None:
    s3, remove = (
        paris.s3(paris.ctl("key", "create", "laptop", "--allow-create-bucket")),
        ["remove", "paris", "--force", "--yes"],
    )
    refused(paris.run(*remove, *signed(paris)[1:]), "last gateway", "hayloft invite NAME --gateway")
    add_gateway(paris, new("lyon")).stop()
    refused(paris.run(*remove, *signed(paris)[1:]), "only one that is running", "another machine's gateway")

    def without_refusal(plan: dict[str, Any]) -> dict[str, Any]:
        return plan | {"refusal": None}

    # A command of release 0.5 does not know the refusal, and sends its signed roster.
    _, (request,) = run_with_mock(paris, {"RemoveMachine": without_refusal}, *remove)
    for endpoint, body in [("RemoveMachine", request), ("ImportRoster", {"roster": request["roster"]})]:
        status, error = api(paris, endpoint, body)
        assert (status, error["code"]) == (409, "RemovalUnsafe") and "another machine's gateway" in error["message"]
    assert names(paris) == ["lyon", "paris"] and paris.ctl("layout", "show")["stagedRoleChanges"] == []
    s3.create_bucket(Bucket="photos")


def test_a_removed_gateway_sends_no_alerts(paris: Machine, new: NewMachine) -> None:
    online, offline = add(paris, new("lyon"), "--gateway"), add_gateway(paris, new("nice"))
    with Receiver() as webhook:
        paris.ctl("target", "add", "phone", "--webhook", webhook.url, "--alerts")
        for machine in (online, offline):
            wait_for(lambda machine=machine: "phone" in machine.run("target", "list").stdout)
        time.sleep(5)
        offline.daemons["gateway"].send_signal(signal.SIGSTOP)
        for machine in (online, offline):
            paris.ctl("remove", machine.name, *signed(paris))
        offline.daemons["gateway"].send_signal(signal.SIGCONT)
        wait_for(lambda: all("was removed" in machine.run("status").stdout for machine in (online, offline)))
        # No node refuses them from now on, as in an outage.
        paris.stop()
        time.sleep(REPORT_SECONDS + 5)
        assert [request.json()["title"] for request in webhook.accepted] == []
    for machine in (online, offline):
        machine.stop()
        machine.launch()
        wait_for(lambda machine=machine: "was removed" in machine.run("status").stdout)
        status = machine.ctl("status")
        assert [problem["kind"] for problem in status["health"]["problemDetails"]] == ["GatewayRemoved"]
        assert not status["health"].get("warnings") and not status.get("nextSteps")
        assert STOPPED in machine.log("gateway").read_text()
