"""What release 0.3 added: a roster, encryption with a rotated key, fragments, a change feed and staged rows.

Fragments need three zones, so this archive has three nodes. `released_0_2.write_and_crash` leaves the staged rows.
"""

import hashlib
import pathlib
import subprocess
from typing import Any, Self

from conftest import wait_for
from feeds import Receiver
from released_0_2 import ORIGIN_PORT, answer, create_bucket
from released_home import Home, hide
from shares import CODED, TIMEOUT

# The archive contains these addresses. Use them only inside `origin_store`, whose port keeps other runs waiting.
WEBHOOK_PORT = ORIGIN_PORT + 1
NODES = {f"storage{n}": f"127.0.0.1:{WEBHOOK_PORT + n}" for n in [1, 2, 3]}
CODED_OBJECTS = {key: hashlib.shake_256(key.encode()).digest(65_000) for key in ["generation 1", "generation 2"]}


class ThreeZones(Home):
    """Three storage nodes and a gateway that share a roster."""

    def __init__(self, programs: pathlib.Path, data: pathlib.Path, block_grace: str = "10m") -> None:
        peers = list(NODES.values())
        membership = f'roster_file = "{data}/gateway1/roster"\nidentity_file = "{data}/gateway1/key.pem"\n'
        super().__init__(programs, data, f"storage_peers = {peers}\n{membership}")
        self.storage = [
            hide(
                data.parent / f"{name}.toml",
                f'metadata_dir = "{data}/{name}/meta"\ndata_dir = "{data}/{name}/data"\n'
                f'roster_file = "{data}/{name}/roster"\nrpc_bind_addr = "{address}"\nrpc_local_socket = false\n'
                f"bootstrap_peers = {[peer for peer in peers if peer != address]}\n"
                f'[admin]\napi_bind_addr = "127.0.0.1:0"\n[workers]\nblock_grace = "{block_grace}"\n',
            )
            for name, address in NODES.items()
        ]

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            wait_for(lambda: self.ctl("status")["health"]["status"] == "healthy", TIMEOUT)
        except BaseException:
            self.crash()
            raise
        return self


def create(programs: pathlib.Path, data: pathlib.Path) -> ThreeZones:
    """Creates an encrypted cluster that trims within seconds."""
    with subprocess.Popen([programs / "hayloft", "dev", "--dir", data, "--coding"], stdout=subprocess.DEVNULL) as dev:
        try:
            wait_for((data / "cluster.json").exists, TIMEOUT)
        finally:
            dev.terminate()
    # Only `hayloft dev` needs these, and some contain local paths.
    for pattern in ["*/log", "*/config.toml", "*.json", "lock", "admin_token"]:
        for path in data.glob(pattern):
            path.unlink()
    return ThreeZones(programs, data, block_grace="1s")


def has_only_fragments(home: Home) -> bool:
    shares = home.ctl("status")["health"].get("shares", {})
    return bool(shares.get("trimBlocks") == 0 and shares["fragmentBytes"] >= 1.5 * sum(map(len, CODED_OBJECTS.values())))


def fill(home: Home) -> None:
    """Writes a coded object before and after a key rotation. The webhook is down, so their events stay in the feed."""
    s3 = home.client()
    create_bucket(home, "coded")
    home.ctl("target", "add", "hook", "--webhook", f"http://127.0.0.1:{WEBHOOK_PORT}/hook", "--bucket", "coded")
    queues = {"QueueConfigurations": [{"QueueArn": "arn:aws:sqs:::hook", "Events": ["s3:ObjectCreated:*"]}]}
    s3.put_bucket_notification_configuration(
        Bucket="coded", NotificationConfiguration=queues, SkipDestinationValidation=True
    )
    before, after = CODED_OBJECTS
    s3.put_object(Bucket="coded", Key=before, Body=CODED_OBJECTS[before], **CODED)
    home.ctl("rotate", "--yes", "--recovery-key-file", str(home.data / "recovery_key"))
    s3.put_object(Bucket="coded", Key=after, Body=CODED_OBJECTS[after], **CODED)
    wait_for(lambda: has_only_fragments(home), TIMEOUT)


def look(home: Home) -> dict[str, Any]:
    """All that a client can see of it, without what changes by itself."""
    s3 = home.client()
    return {
        "machines": sorted(machine["name"] for machine in home.ctl("machines")["machines"]),
        "generation": home.ctl("encryption")["generation"],
        "objects": [answer(s3.get_object, Bucket="coded", Key=key) for key in CODED_OBJECTS],
        "notifications": answer(s3.get_bucket_notification_configuration, Bucket="coded"),
    }


def check_work_continues(home: Home) -> None:
    """The fragments are still counted, and the feed delivers its backlog and new events."""
    with Receiver(WEBHOOK_PORT) as receiver:
        wait_for(lambda: has_only_fragments(home), TIMEOUT)
        home.client().put_object(Bucket="coded", Key="new", Body=b"new")
        wait_for(lambda: receiver.keys() == {*CODED_OBJECTS, "new"}, TIMEOUT)
