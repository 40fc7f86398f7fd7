"""No wrong clock decides when data is deleted."""

import subprocess
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import BIN, Cluster, has_ended, wait_for
from test_admin import done

DAY_MS = 86_400_000


def restart_with_clock(cluster: Cluster, process: dict[str, Any], days_ahead: int) -> None:
    cluster.kill(process)
    wait_for(lambda: has_ended(process["pid"]))
    config = cluster.info["config"][process["name"]]
    command = [BIN / f"hayloft-{process['role']}", "--config", config, f"--clock-offset-ms={days_ahead * DAY_MS}"]
    log = cluster.dir / f"{process['name']}.{days_ahead}.log"
    with log.open("wb") as output:
        cluster.restarted.append(subprocess.Popen(command, stdout=output, stderr=output))
    process["pid"] = cluster.restarted[-1].pid
    wait_for(lambda: "is up" in log.read_text())


def test_writes_whose_date_matters_are_refused_while_clocks_have_no_majority(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 2, "zones": 2, "gateways": 1, "replication": 2}
    cluster = own_cluster.start()
    s3, node = cluster.client(), cluster.processes("storage")[1]
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 30}}}
    s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=lock)
    s3.create_bucket(Bucket="expiring")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}}
    s3.put_bucket_lifecycle_configuration(Bucket="expiring", LifecycleConfiguration={"Rules": [rule]})

    def is_disputed() -> bool:
        return "clocks have no majority" in cluster.ctl("status", check=False).stdout

    restart_with_clock(cluster, node, 60)
    wait_for(is_disputed)
    for bucket in ("locked", "expiring"):
        for write in (s3.put_object, s3.delete_object, s3.create_multipart_upload):
            with pytest.raises(ClientError, match="clocks disagree"):
                write(Bucket=bucket, Key="a")
    s3.put_object(Bucket="dev", Key="a")
    restart_with_clock(cluster, node, 0)
    wait_for(lambda: not is_disputed())
    assert s3.put_object(Bucket="locked", Key="a")["VersionId"]


def test_a_gateway_whose_clock_is_ahead_aborts_no_recent_upload(own_cluster: Cluster) -> None:
    own_cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
    cluster = own_cluster.start()
    cluster.client().create_multipart_upload(Bucket="dev", Key="a")
    restart_with_clock(cluster, cluster.processes("gateway")[0], 400)
    bucket = cluster.ctl("bucket", "info", "dev")["id"]
    assert done(cluster, "CleanupIncompleteUploads", {"bucketId": bucket, "olderThanSecs": 3600})["uploadsDeleted"] == 0
    assert len(cluster.client().list_multipart_uploads(Bucket="dev")["Uploads"]) == 1
