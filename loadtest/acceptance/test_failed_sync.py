"""A disk with metadata fails to sync: the node's process ends, and the next one trusts nothing that it finds."""

import os
import pathlib
import subprocess
import time

from conftest import BIN, Cluster, wait_for
from syncs import Syncs


def test_a_node_trusts_nothing_after_a_failed_sync(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    syncs, log = Syncs(tmp_path), tmp_path / "victim.log"
    cluster = own_cluster.start()
    s3, bucket = cluster.client(retries={"max_attempts": 10}), cluster.s3["bucket"]
    victim = cluster.processes("storage")[0]
    cluster.kill(victim)
    command = [BIN / "hayloft-storage", "--config", cluster.info["config"][victim["name"]]]
    with log.open("wb") as out:
        process = subprocess.Popen(command, env={**os.environ, **syncs.env}, stdout=out, stderr=out)
    try:
        for n in range(20):
            s3.put_object(Bucket=bucket, Key=f"before/{n}", Body=b"hay")
        wait_for(lambda: "storage node is up" in log.read_text())
        syncs.fail.touch()
        end = time.monotonic() + 60
        while process.poll() is None:
            assert time.monotonic() < end, log.read_text()[-3000:]
            s3.put_object(Bucket=bucket, Key="while it fails", Body=b"hay")
            time.sleep(0.1)
        assert process.returncode == 1 and "no longer accepts writes" in log.read_text()
    finally:
        process.kill()
        process.wait()
    cluster.restart(victim)
    said = cluster.dir / f"{victim['name']}.restarted.log"
    end = time.monotonic() + 60
    while "may be missing writes that this node acknowledged" not in said.read_text():
        assert time.monotonic() < end, said.read_text()[-3000:]
        time.sleep(0.1)
    # It pulls everything anew, which begins when nothing old can be on its way any more; the others serve meanwhile.
    for n in range(20):
        assert s3.get_object(Bucket=bucket, Key=f"before/{n}")["Body"].read() == b"hay"
