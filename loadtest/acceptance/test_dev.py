"""`hayloft dev` across restarts: encrypted or not, with rotated keys, and with daemons that lost their directories."""

import os
import shutil

import pytest
from conftest import Cluster, contents
from machines import hayloft

SINGLE = {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
BODY = os.urandom(100_000)


def is_on_disk(cluster: Cluster, data: bytes) -> bool:
    return any(data in content for content in contents(cluster.processes("storage")[0]["dir"]).values())


@pytest.mark.parametrize("encrypted", [True, False])
def test_a_directory_stays_as_its_first_start_made_it(own_cluster: Cluster, encrypted: bool) -> None:
    own_cluster.options |= SINGLE
    own_cluster.encrypted = encrypted
    own_cluster.start().client().put_object(Bucket="dev", Key="a", Body=BODY)
    assert own_cluster.stop() == 0
    assert is_on_disk(own_cluster, BODY[50_000:50_032]) != encrypted
    assert own_cluster.recovery_key.exists() == encrypted != (own_cluster.dir / "data/rpc_secret").exists()
    if encrypted:
        assert own_cluster.recovery_key.stat().st_mode & 0o077 == 0
        assert own_cluster.recovery_key.read_text().strip() not in (own_cluster.dir / "dev.log").read_text()
        refused = hayloft("dev", "--dir", own_cluster.dir / "data", "--no-encryption")
        assert refused.returncode == 1 and "leave out --no-encryption" in refused.stderr

    own_cluster.encrypted = True  # This start has no flag.
    assert own_cluster.start().client().get_object(Bucket="dev", Key="a")["Body"].read() == BODY
    assert own_cluster.ctl("encryption")["state"] == ("on" if encrypted else "off")


def test_wiped_daemons_return_as_new_machines_after_a_rotation(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    cluster.client().put_object(Bucket="dev", Key="a", Body=BODY)
    cluster.ctl("rotate", "--recovery-key-file", str(cluster.recovery_key), "--yes", "--no-wait")
    old = cluster.processes("storage")[2]["node_id"]
    assert cluster.stop() == 0
    for name in ("storage3", "gateway2"):
        shutil.rmtree(cluster.dir / "data" / name)

    new = cluster.start().processes("storage")[2]["node_id"]
    assert new != old and len(cluster.ctl("machines")["machines"]) == 7
    assert cluster.ctl("encryption")["generation"] == 2
    assert cluster.client(1).get_object(Bucket="dev", Key="a")["Body"].read() == BODY
    cluster.ctl("node", "replace", old, new, "--apply")
