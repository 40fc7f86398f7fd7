"""Health alerts: one message when trouble begins and one when it ends, although two gateways see it."""

import os
import signal
import threading
import time
from typing import Any

from conftest import Cluster, has_ended, wait_for
from feeds import Receiver, Request

# A gateway reports trouble that it has seen for 30 s, and checks every 2 s.
REPORT_SECONDS = 35


def restart(cluster: Cluster, process: dict[str, Any]) -> None:
    """Unlike `Cluster.replace`, this does not wait for all nodes to be up."""
    os.kill(process["pid"], signal.SIGTERM)
    wait_for(lambda: has_ended(process["pid"]))
    cluster.restart(process)


def add_backlog_behind_rate_limit(cluster: Cluster, receiver: Receiver) -> None:
    """The receiver grants one request in 2 s, for which events compete with alerts for 10 minutes."""
    lock, granted = threading.Lock(), 0.0

    def respond(_: Request) -> int:
        nonlocal granted
        with lock:
            if time.monotonic() < granted + 2:
                return 429
            granted = time.monotonic()
            return 200

    receiver.respond, receiver.error_headers = respond, {"Retry-After": "2"}
    cluster.ctl("target", "add", "limited", "--webhook", receiver.url, "--alerts", "--all-buckets")
    s3, queue = cluster.client(1), {"QueueArn": "arn:aws:sqs:::limited", "Events": ["s3:ObjectCreated:*"]}
    s3.put_bucket_notification_configuration(Bucket="dev", NotificationConfiguration={"QueueConfigurations": [queue]})
    for number in range(300):
        s3.put_object(Bucket="dev", Key=str(number), Body=b"x")


def test_a_dead_node_causes_one_alert_and_its_return_another(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    with Receiver() as program, Receiver() as ntfy, Receiver() as uninvolved, Receiver() as limited:
        cluster.ctl("target", "add", "program", "--webhook", program.url, "--alerts")
        cluster.ctl("target", "add", "phone", "--webhook", ntfy.url, "--format", "text", "--alerts")
        cluster.ctl("target", "add", "thumbnails", "--webhook", uninvolved.url, "--all-buckets")
        add_backlog_behind_rate_limit(cluster, limited)
        node = cluster.processes("storage")[1]
        cluster.kill(node)
        wait_for(lambda: program.accepted and ntfy.accepted, 180)
        wait_for(lambda: any(b"hayloft:Alert" in request.body for request in limited.accepted))
        cluster.ctl("bucket", "notify", "dev", "--off")
        problems = cluster.ctl("status")["health"]["problems"]

        # The stored record, not a gateway's memory, must prevent a repeat.
        for gateway in cluster.processes("gateway"):
            restart(cluster, gateway)
        wait_for(lambda: cluster.ctl("status", check=False).returncode == 0)
        time.sleep(REPORT_SECONDS)
        cluster.restart(node)
        wait_for(lambda: program.accepted[-1].json()["severity"] == "resolved" and len(ntfy.accepted) > 1, 240)
        # The other gateway would send its duplicate at about the same time.
        time.sleep(5)

    began, ended = (request.json() for request in program.accepted)
    assert (began["EventName"], began["severity"], began["status"]) == ("hayloft:Alert", "problem", "degraded")
    assert len(began["began"]) == len(problems) > 0 and began["ended"] == []
    assert (ended["status"], ended["began"], ended["ended"], ended["ongoing"]) == ("healthy", [], began["began"], [])
    assert [request.headers["title"] for request in ntfy.accepted] == [began["title"], ended["title"]]
    assert [request.headers["priority"] for request in ntfy.accepted] == ["high", "default"]
    assert ntfy.accepted[0].body.decode().startswith(began["title"])
    assert uninvolved.accepted == []
