"""The rate at which a hard disk is retired, and whether clients are served meanwhile."""

import contextlib
import json
import os
import pathlib
import statistics
import time

from . import hard_disk
from .clusters import BenchmarkError, Endpoint, Json, local, run
from .measure import Plan

OBJECT_BYTES = 100_000
TIMEOUT_SECONDS = 1800


def sequential_rate(disk: pathlib.Path) -> float:
    """The MB/s at which a plain program reads the segments, with the emulation's overhead."""
    hard_disk.drop_from_cache(disk)
    began, size = time.monotonic(), 0
    for path in sorted((disk / "segments").iterdir()):
        with path.open("rb") as file:
            while piece := file.read(1 << 20):
                size += len(piece)
    return size / 1e6 / (time.monotonic() - began)


def timed_replace(config: str, old: pathlib.Path, new: pathlib.Path, client: Endpoint | None) -> Json:
    """With `client`, one object after another is read meanwhile."""

    def disks() -> Json:
        listed: Json = json.loads(run("hayloft", "--json", "disk", "list", "--config", config))
        return listed

    size = sum(disk["detail"]["usedBytes"] for disk in disks()["disks"])
    hard_disk.drop_from_cache(old)
    began, latencies = time.monotonic(), list[float]()
    run("hayloft", "disk", "replace", old, new, "--config", config)
    while str(old) not in disks()["retiredDisks"]:
        if time.monotonic() > began + TIMEOUT_SECONDS:
            raise BenchmarkError(f"the disk was not retired: {disks()}")
        if client:
            url = f"{client.url}/{client.bucket}/{len(latencies) * 37 % 100}"
            latencies.append(float(run(*client.curl(), "--output", os.devnull, "--write-out", "%{time_total}", url)))
        time.sleep(0.2)
    seconds = time.monotonic() - began
    result: Json = {"mb": size / 1e6, "seconds": seconds, "mb_per_second": size / 1e6 / seconds}
    if latencies:
        result |= {"get_median_ms": 1000 * statistics.median(latencies), "get_max_ms": 1000 * max(latencies)}
    return result


def retire(plan: Plan) -> Json:
    """Replaces one emulated hard disk with another, on an idle node and then beside a client. The objects have 100 kB."""
    first, second, third = (plan.work / f"disk{number}" for number in range(3))
    with contextlib.ExitStack() as stack:
        for disk in first, second, third:
            stack.enter_context(hard_disk.mounted(disk, plan.work / f"{disk.name}-image"))
        cluster = stack.enter_context(local(plan.work / "cluster", "--storage", 1))
        s3, config = cluster.endpoint(), cluster.info["config"]["storage1"]
        sources = plan.work / "objects"
        sources.mkdir()
        count = plan.size(20_000, 100)
        for number in range(count):
            (sources / str(number)).write_bytes(os.urandom(OBJECT_BYTES))
        files = f"{sources}/[0-{count - 1}]"
        run(*s3.curl(), "--parallel", "--fail-early", "--upload-file", files, f"{s3.url}/{s3.bucket}/")
        timed_replace(config, plan.work / "cluster" / "storage1" / "data", first, None)
        # A node counts as in use for a minute after a request.
        time.sleep(plan.size(65, 0))
        return {
            "sequential_mb_per_second": sequential_rate(first),
            "idle": timed_replace(config, first, second, None),
            "in_use": timed_replace(config, second, third, s3),
        }
