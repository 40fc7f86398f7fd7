"""The measurements. Each starts its own clusters in `work`, and returns what is saved as its JSON file."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace

from . import hard_disk
from .clusters import BenchmarkError, Endpoint, Json, Local, distant, local, run, running, words

# Between the data centres of distance.toml.
ROUND_TRIP_MICROS = 100_000


@dataclass(frozen=True)
class Plan:
    work: pathlib.Path
    # Tiny sizes and one round: checks that a measurement works, and gives no usable figures.
    smoke: bool
    # Passed to `hayloft-loadtest wan`.
    wan_options: list[str]

    def size(self, full: int, smoke: int) -> int:
        return smoke if self.smoke else full

    @property
    def rounds(self) -> int:
        return self.size(3, 1)

    def turns(self, names: list[str]) -> list[str]:
        """All rounds, each beginning with the next name, because the first turn finds a rested machine."""
        return [names[(start + turn) % len(names)] for start in range(self.rounds) for turn in range(len(names))]

    def random_file(self, mib: int) -> pathlib.Path:
        """New content each time, because the cluster would deduplicate a second upload."""
        path = self.work / f"object-{os.urandom(8).hex()}"
        with path.open("wb") as file:
            for _ in range(mib):
                file.write(os.urandom(1 << 20))
        return path


def small_puts(plan: Plan, s3: Endpoint, size: str, seconds: float) -> Json:
    """The latency percentiles of one client's PUTs, in microseconds."""
    options = words("--only", f"put/{size}", "--concurrency", 1, "--warm-up", 0.5, "--seconds", seconds, "--keep")
    latency: Json = s3.bench(plan.work, *options)["cases"][0]["latency_us"]
    return latency


def distance(plan: Plan) -> Json:
    """PUTs of 64 KiB and 64 MiB on `3dc`, and GETs of 1 GiB through a gateway whose zone has no storage node."""
    mib = plan.size(64, 2)
    files, largest = [plan.random_file(mib) for _ in range(1 + plan.rounds)], plan.random_file(plan.size(1024, 4))
    os.sync()
    with distant(plan.work, "--topology", pathlib.Path(__file__).with_name("distance.toml"), *plan.wan_options) as s3:
        round_trips = [small_puts(plan, s3, "64KiB", 2)["p50"] / ROUND_TRIP_MICROS for _ in range(plan.rounds)]
        first, *later = [(mib << 20) / 1e6 / s3.transfer(file.name, file) for file in files]
        upload = s3.transfer("largest", largest)
        remote = replace(s3, url="http://10.213.0.7:3900", host="dc4a")
        downloads = [remote.transfer("largest") for _ in range(plan.rounds)]
    return {
        "small_put_round_trips": round_trips,
        "first_put_seconds": [first],
        "put_seconds": later,
        "upload_mb_per_second": [upload],
        "download_mb_per_second": downloads,
    }


def thin_uplink(plan: Plan) -> Json:
    """PUTs of 1 KiB on a 10 Mbit/s uplink, alone and while another client uploads 8 MiB, which takes at least 6.7 s."""
    result: dict[str, list[float]] = {}
    with (
        concurrent.futures.ThreadPoolExecutor() as pool,
        distant(plan.work, "--topology", "homes-dsl", *plan.wan_options) as s3,
    ):
        # All idle rounds come first, because the third copy of an upload is still being sent after its response.
        rounds = [("idle", small_puts(plan, s3, "1KiB", 1)) for _ in range(plan.rounds)]
        for number in range(plan.rounds):
            bulk = pool.submit(s3.transfer, f"bulk-{number}", plan.random_file(8))
            time.sleep(0.5)
            rounds.append(("busy", small_puts(plan, s3, "1KiB", 5)))
            result.setdefault("bulk_mb_per_second", []).append(bulk.result())
    for state, latency in rounds:
        result.setdefault(f"{state}_median_ms", []).append(latency["p50"] / 1000)
        result.setdefault(f"{state}_max_ms", []).append(latency["max"] / 1000)
    return result


def photos(plan: Plan) -> Json:
    """600 objects of 300 KB with 4 transfers, into one node and into three. Each node has an emulated hard disk."""
    clusters: dict[str, Endpoint] = {}
    result: dict[str, list[float]] = {}
    with contextlib.ExitStack() as stack:
        for name, nodes in {"one_node_seconds": 1, "three_copies_seconds": 3}.items():
            for node in range(1, nodes + 1):
                stack.enter_context(hard_disk.mounted(plan.work / name / f"storage{node}", plan.work / f"{name}-{node}"))
            clusters[name] = stack.enter_context(local(plan.work / name, "--storage", nodes)).endpoint()
        for name in plan.turns(list(clusters)):
            # Kept, so that no deletion runs in the background of the next turn.
            report = clusters[name].bench(plan.work, "--only", "photos/c4", "--photos", plan.size(600, 40), "--keep")
            result.setdefault(name, []).append(report["cases"][0]["seconds"])
            os.sync()
    return result


def memory(plan: Plan) -> Json:
    """The gateway's peak memory during 16 concurrent uploads of 1 GiB, and as many downloads, with one storage node."""
    with local(plan.work / "cluster", "--storage", 1) as cluster:
        # The scenario's own limit is lifted, so that a miss is recorded too.
        options = words("--transfer-mib", plan.size(1024, 4), "--memory-limit-mib", 1 << 20)
        output = run("hayloft-loadtest", "crash", "--cluster", cluster.file, "--scenario", "memory", *options)
    peaks = re.search(r"uploading gateway (\d+) MiB.*downloading gateway (\d+) MiB", output)
    if not peaks:
        raise BenchmarkError(f"the scenario `memory` did not print the gateway's peaks:\n{output}")
    return {"upload_mib": [int(peaks[1])], "download_mib": [int(peaks[2])]}


def accepts_connections(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


@contextlib.contextmanager
def with_tls(cluster: Local, gateway: Json, certificate: pathlib.Path, key: pathlib.Path) -> Iterator[int]:
    """Restarts one of the cluster's gateways with TLS, and yields its new process id."""
    os.kill(gateway["pid"], signal.SIGKILL)
    while accepts_connections(gateway["addr"]) or accepts_connections(gateway["admin_addr"]):
        time.sleep(0.1)
    config = pathlib.Path(cluster.info["config"][gateway["name"]])
    config.write_text(config.read_text().replace("[s3_api]", f'[s3_api]\ntls_cert = "{certificate}"\ntls_key = "{key}"'))
    command = words("hayloft-gateway", "--config", config)
    with running(config.with_name("tls.log"), lambda: accepts_connections(gateway["addr"]), *command) as pid:
        yield pid


def tls(plan: Plan) -> Json:
    """An encrypted and an unencrypted cluster, each over HTTP and TLS. The result has the form of `beside --json`."""
    certificate, key = plan.work / "certificate.pem", plan.work / "key.pem"
    subject = ["-subj", "/CN=benchmark", "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-out", certificate, "-keyout", key)
    scope = words("--only", "put/1KiB,get/1KiB,64MiB", "--concurrency", 64, "--medium-count", plan.size(4, 1))
    scope += words("--seconds", 0.2 if plan.smoke else 1, "--warm-up", 0.3, "--ca-file", certificate)
    targets: dict[str, tuple[Endpoint, list[int]]] = {}
    cases: dict[str, list[Json]] = {}
    with contextlib.ExitStack() as stack:
        for name, options in {"hayloft": [], "unencrypted": ["--no-encryption"]}.items():
            cluster = stack.enter_context(local(plan.work / name, "--gateways", 2, *options))
            nodes = [each["pid"] for each in cluster.info["processes"] if each["role"] == "storage"]
            first, second = (each for each in cluster.info["processes"] if each["role"] == "gateway")
            restarted = stack.enter_context(with_tls(cluster, second, certificate, key))
            targets[f"{name}-http"] = cluster.endpoint(), [first["pid"], *nodes]
            targets[f"{name}-tls"] = cluster.endpoint(f"https://{second['addr']}"), [restarted, *nodes]
        for name in plan.turns(list(targets)):
            s3, pids = targets[name]
            report = s3.bench(plan.work, *scope, *(f"--pid=daemons={pid}" for pid in pids))
            cases.setdefault(name, []).extend(report["cases"])
            os.sync()
    return {"stores": [{"name": name, "cases": cases[name]} for name in targets]}


def timed_extract(plan: Plan, cluster: pathlib.Path) -> Json:
    """Extracts a stopped cluster's only disk, with none of its files in the page cache."""
    disk, target = cluster / "storage1" / "data", plan.work / "files"
    hard_disk.drop_from_cache(disk)
    command = words("hayloft", "--json", "extract", disk, "--to", target, "--recovery-key-file", cluster / "recovery_key")
    start = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        output = "".join(process.stdout or [])
        _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - start
    if status != 0:
        raise BenchmarkError(f"`hayloft extract` failed:\n{output}")
    shutil.rmtree(target)
    done = json.loads(output)["extracted"]
    return {**done, "seconds": seconds, "mb_per_second": done["bytes"] / seconds / 1e6, "peak_mib": usage.ru_maxrss >> 10}


def extract(plan: Plan) -> Json:
    """`hayloft extract`: its rate for objects of 300 KB on an emulated hard disk, and its memory for a million blocks."""
    cluster = plan.work / "rate"
    with hard_disk.mounted(cluster / "storage1" / "data", plan.work / "disk"):
        with local(cluster, "--storage", 1) as node:
            node.endpoint().bench(plan.work, "--only", "photos/c4", "--photos", plan.size(4000, 200), "--keep")
        rate = timed_extract(plan, cluster)
    # Without inlining, each of the listing's objects of 16 bytes is a block. One block per object needs the most memory.
    cluster, blocks = plan.work / "memory", plan.size(1_000_000, 500)
    with local(cluster, "--storage", 1) as node:
        config = pathlib.Path(node.info["config"]["gateway1"])
    config.write_text("inline_max = 0\n" + config.read_text())
    node.file.unlink(missing_ok=True)
    with local(cluster, "--storage", 1) as node:
        node.endpoint().bench(plan.work, "--only", f"list/{blocks}", "--list-keys", blocks, "--keep")
    return {"disk_mb_per_second": hard_disk.RATE / 1e6, "hard_disk": rate, "small_blocks": timed_extract(plan, cluster)}
