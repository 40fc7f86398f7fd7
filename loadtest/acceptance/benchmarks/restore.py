"""Restores from recovery points: the traffic between homes, and how the cost grows with the bucket."""

import json
import os
import pathlib
import re
import statistics
import time

from .clusters import BenchmarkError, Endpoint, Json, Word, distant, local, run
from .full_node import wait_until
from .home_links import HOMES, drain, traffic
from .measure import Plan

OBJECT_BYTES = 1_000_000


def request_each(s3: Endpoint, prefix: str, numbers: range, *options: Word) -> None:
    urls = f"{s3.url}/{s3.bucket}/{prefix}[{numbers[0]}-{numbers[-1]}]"
    run(*s3.curl(), "--parallel", "--fail-early", "--retry", 3, *options, urls)


def timed_restore(admin: list[Word], s3: Endpoint, objects: int) -> float:
    began = time.monotonic()
    done = json.loads(run(*admin, "bucket", "restore", s3.bucket, "--at=now", "--prefix=lost/", "--yes"))
    if done["restored"] != objects:
        raise BenchmarkError(f"{done['restored']} of {objects} objects were restored")
    return time.monotonic() - began


def restore(plan: Plan) -> Json:
    """The uplinks are limited only after the upload. Encryption makes the equal objects distinct."""
    objects, body = plan.size(1000, 10), plan.work / "body"
    body.write_bytes(os.urandom(OBJECT_BYTES))
    admin: list[Word] = ["hayloft", "--json", "--admin-url=http://10.213.0.1:3903"]
    admin += ["--admin-token-file", plan.work / "wan/hayloft/admin_token"]

    def is_collected() -> bool:
        nodes = json.loads(run(*admin, "recovery-points"))["success"].values()
        return sum(node["summary"]["retainedBytes"] for node in nodes) >= len(HOMES) * objects * OBJECT_BYTES

    with distant(plan.work, "--topology", pathlib.Path(__file__).with_name("home_links.toml"), *plan.wan_options) as s3:
        before = traffic()
        request_each(s3, "lost/", range(objects), "--parallel-max", 8, "--upload-file", body)
        drain(before, objects * OBJECT_BYTES)
        run(*admin, "recovery-points", "take")
        request_each(s3, "lost/", range(objects), "--request", "DELETE")
        wait_until("garbage collection", is_collected, 5)
        for home, device in HOMES.items():
            run("tc", "-n", home, "qdisc", "replace", "dev", device, *"root tbf rate 10mbit burst 32k latency 300ms".split())
        before = traffic()
        seconds = timed_restore(admin, s3, objects)
        return {"objects": objects, "bytes": objects * OBJECT_BYTES, "seconds": seconds, "sent_bytes": drain(before, 0)}


def peak_mib(process: pathlib.Path) -> float:
    return int(re.findall(r"VmHWM:\s+(\d+)", (process / "status").read_text())[0]) / 1024


def restore_prefix(plan: Plan) -> Json:
    """Restores the same 1,000 small objects of one node while the bucket grows around them."""
    lost, results, filled = range(plan.size(1000, 10)), {}, 0
    upload = ["--request", "PUT", "--data", "hay"]
    with local(plan.work / "cluster", "--storage", 1) as cluster:
        admin: list[Word] = ["hayloft", "--json", "--cluster", cluster.file]
        s3, processes = cluster.endpoint(), [pathlib.Path(f"/proc/{each['pid']}") for each in cluster.info["processes"]]
        request_each(s3, "lost/", lost, *upload)
        for size in (100 * len(lost), 1000 * len(lost)):
            for prefix in ("before/", "next/"):
                request_each(s3, prefix, range(filled // 2, size // 2), *upload)
            filled, seconds, growth = size, [], []
            for _ in range(plan.rounds):
                run(*admin, "recovery-points", "take")
                request_each(s3, "lost/", lost, "--request", "DELETE")
                for process in processes:
                    # Resets the peak to the present size.
                    (process / "clear_refs").write_text("5")
                before = sum(map(peak_mib, processes))
                seconds.append(timed_restore(admin, s3, len(lost)))
                growth.append(sum(map(peak_mib, processes)) - before)
            results[str(size)] = {"seconds": statistics.median(seconds), "more_mib": max(growth)}
    return results


def received_bytes(pid: int, port: str) -> int:
    """What a process has received on its open connections to a port."""
    sockets = run("ss", "--tcp", "--info", "--processes", "--numeric", "--oneline", "dport", "=", f":{port}").splitlines()
    own = "\n".join(line for line in sockets if f"pid={pid}," in line)
    return sum(map(int, re.findall(r"bytes_received:(\d+)", own)))


def recently_deleted(plan: Plan) -> Json:
    """Lists 1,000 deletions among a million objects, on one node. Each replica does the same, and sends as much."""
    lost, upload, points = plan.size(1000, 10), ["--request", "PUT", "--data", "hay"], plan.size(14, 2)
    with local(plan.work / "cluster", "--storage", 1) as cluster:
        config = pathlib.Path(cluster.info["config"]["storage1"])
    # Bytes are counted on TCP connections, which processes on one machine otherwise avoid.
    config.write_text("rpc_local_socket = false\n" + config.read_text())
    cluster.file.unlink(missing_ok=True)
    with local(plan.work / "cluster", "--storage", 1) as cluster:
        admin: list[Word] = ["hayloft", "--json", "--cluster", cluster.file]
        s3, by_role = cluster.endpoint(), {each["role"]: each for each in cluster.info["processes"]}
        request_each(s3, "files/", range(1000 * lost), *upload)
        for point in range(points):
            run(*admin, "recovery-points", "take")
            request_each(s3, "files/", range(lost + point * lost, 2 * lost + point * lost), *upload)
            request_each(s3, "files/", range(point * lost // points, (point + 1) * lost // points), "--request", "DELETE")
        connection, seconds, sent = (by_role["gateway"]["pid"], by_role["storage"]["addr"].rpartition(":")[2]), [], []
        for _ in range(plan.rounds):
            began, before = time.monotonic(), received_bytes(*connection)
            found = json.loads(run(*admin, "bucket", "restore", s3.bucket))["restored"]
            if found != lost:
                raise BenchmarkError(f"{found} of {lost} objects were found")
            seconds.append(time.monotonic() - began)
            sent.append(received_bytes(*connection) - before)
    if not all(sent):
        raise BenchmarkError("no bytes were counted between the gateway and the node")
    return {"seconds": statistics.median(seconds), "sent_bytes": statistics.median(sent)}
