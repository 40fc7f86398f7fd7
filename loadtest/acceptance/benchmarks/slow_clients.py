"""Clients on slow lines beside MinIO, and default clients behind each reverse proxy on a thin uplink."""

import contextlib
import os
import pathlib
import secrets
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import proxies
from ports import free_port
from slow_links import Line, crowd

from .clusters import BenchmarkError, Endpoint, Json, local, running, words
from .full_node import memory_limit
from .measure import Plan, accepts_connections

MBIT = 125_000
LAPTOPS = 3
LAPTOP_MBIT = 2
CROWD_MBIT = 0.5
PHOTO_BYTES = 300_000
UPLINK_MBIT = 10


def client(endpoint: Endpoint) -> Any:
    """boto3 with its default timeouts and retries."""
    import boto3  # The other measurements need only the standard library.
    from botocore.config import Config

    key = {"aws_access_key_id": endpoint.access_key, "aws_secret_access_key": endpoint.secret_key}
    config = Config(signature_version="s3v4", proxies={})
    return boto3.Session().client("s3", endpoint_url=endpoint.url, region_name="us-east-1", config=config, **key)


def port_of(endpoint: Endpoint) -> int:
    return int(endpoint.url.rpartition(":")[2])


def upload(endpoint: Endpoint, file: pathlib.Path) -> Json:
    """Uploads a file with boto3, and counts the requests that failed, even if a retry succeeded."""
    s3, failures = client(endpoint), list[bool]()
    s3.meta.events.register("response-received.s3", lambda response_dict, **_: failures.append(is_failure(response_dict)))
    try:
        s3.upload_file(str(file), endpoint.bucket, secrets.token_hex(8))
    except Exception as error:
        return {"error": repr(error), "failed_requests": sum(failures)}
    return {"error": None, "failed_requests": sum(failures)}


def is_failure(response: Json | None) -> bool:
    return response is None or bool(response["status_code"] >= 400)


@contextlib.contextmanager
def server(name: str, work: pathlib.Path) -> Iterator[tuple[Endpoint, pathlib.Path]]:
    """One machine of `hayloft` or `minio`, limited to 512 MiB. Yields it with its control group."""
    if not shutil.which(name):
        raise BenchmarkError(f"{name} is not on PATH: run loadtest/stores.sh")
    address = f"127.0.0.1:{free_port()}"
    endpoint = Endpoint(f"http://{address}", "benchmark", "benchmark", secrets.token_hex(16))
    variables = [f"MINIO_ROOT_USER={endpoint.access_key}", f"MINIO_ROOT_PASSWORD={endpoint.secret_key}"]
    command = words(name, "server", work / name, "--address", address)
    if name == "minio":
        variables += ["MINIO_BROWSER=off", "MINIO_UPDATE=off"]
    else:
        command += ["--bind", "127.0.0.1", *(f"--{port}-port={free_port()}" for port in ("rpc", "admin", "metrics"))]
    with memory_limit(name) as group:
        limited = words("sh", "-c", 'echo $$ >"$0" && exec env "$@"', group, *variables, *command)
        with running(work / f"{name}.log", lambda: accepts_connections(address), *limited):
            client(endpoint).create_bucket(Bucket=endpoint.bucket)
            yield endpoint, group


def laptops(plan: Plan, endpoint: Endpoint) -> list[Json]:
    def backup(_: int) -> Json:
        with Line(port_of(endpoint), LAPTOP_MBIT * MBIT) as line:
            return upload(replace(endpoint, url=f"http://127.0.0.1:{line.port}"), plan.random_file(plan.size(80, 1)))

    with ThreadPoolExecutor(LAPTOPS) as threads:
        return list(threads.map(backup, range(LAPTOPS)))


def resident_mib(group: pathlib.Path) -> int:
    pages = (int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in group.read_text().split())
    return sum(pages) * os.sysconf("SC_PAGE_SIZE") >> 20


def photos_beside_a_crowd(plan: Plan, endpoint: Endpoint, group: pathlib.Path) -> Json:
    s3, bucket, clients = client(endpoint), endpoint.bucket, plan.size(300, 10)
    s3.put_object(Bucket=bucket, Key="video", Body=os.urandom(32 << 20))
    transfers = [
        (method, s3.generate_presigned_url(f"{method.lower()}_object", {"Bucket": bucket, "Key": key}))
        for n in range(clients)
        for method, key in (("PUT", f"backup{n}"), ("GET", "video"))
    ]
    times: dict[str, list[float]] = {"put": [], "get": []}
    with crowd(transfers, int(CROWD_MBIT * MBIT)) as slow:
        time.sleep(plan.size(5, 0))
        start, moved_before = time.monotonic(), slow.moved_bytes.value
        while time.monotonic() < start + plan.size(40, 1):
            photo, began = os.urandom(PHOTO_BYTES), time.monotonic()
            s3.put_object(Bucket=bucket, Key="photo", Body=photo)
            stored = time.monotonic()
            s3.get_object(Bucket=bucket, Key="photo")["Body"].read()
            times["put"].append(1000 * (stored - began))
            times["get"].append(1000 * (time.monotonic() - stored))
            time.sleep(0.1)
        mbit = (slow.moved_bytes.value - moved_before) / MBIT / (time.monotonic() - start) / len(transfers)
        result: Json = {"aborted": slow.aborted.value, "mbit_each": round(mbit, 2), "resident_mib": resident_mib(group)}
    for name, values in times.items():
        result[f"{name}_median_ms"] = round(statistics.median(values))
        result[f"{name}_p99_ms"] = round(sorted(values)[len(values) * 99 // 100])
    return result


def slow_clients(plan: Plan) -> Json:
    """A photo beside 300 slow uploads and 300 slow downloads, and three boto3 uploads on 2 Mbit/s each."""
    results: Json = {}
    for name in ("hayloft", "minio"):
        with server(name, plan.work) as (endpoint, group):
            results[name] = {"laptops": laptops(plan, endpoint)}
            try:
                results[name]["crowd"] = photos_beside_a_crowd(plan, endpoint, group)
            except Exception as error:
                # A server may run out of memory.
                results[name]["crowd"] = {"error": repr(error)}
    return results


def upload_with_cli(endpoint: Endpoint, file: pathlib.Path) -> Json:
    key = {"AWS_ACCESS_KEY_ID": endpoint.access_key, "AWS_SECRET_ACCESS_KEY": endpoint.secret_key}
    environment = key | {"HOME": str(file.parent), "AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
    command = words(sys.executable, "-m", "awscli", "--endpoint-url", endpoint.url, "s3", "cp", file, f"s3://{endpoint.bucket}")
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    return {"error": done.stderr if done.returncode else None}


def upload_through_proxy(work: pathlib.Path, program: str, client_name: str, mib: int) -> Json:
    """One file, by `boto3` or `aws`, through a proxy to a cluster of three zones whose first has the thin uplink."""
    directory, file = work / "cluster", work / "file"
    file.write_bytes(os.urandom(mib << 20))
    with local(directory):
        pass
    # Limits apply only to TCP.
    for config in directory.glob("storage*/config.toml"):
        config.write_text("rpc_local_socket = false\n" + config.read_text())
    for name in ("gateway1", "storage1"):
        (directory / name / "bandwidth.toml").write_text(f'upload = "{UPLINK_MBIT} Mbit/s"\n')
    directory.with_suffix(".json").unlink(missing_ok=True)
    with local(directory) as cluster, proxies.load_balancer(program, work, [port_of(cluster.endpoint())]) as port:
        began = time.monotonic()
        result = (upload if client_name == "boto3" else upload_with_cli)(cluster.endpoint(f"http://127.0.0.1:{port}"), file)
        percent = 100 * (mib << 20) / (time.monotonic() - began) / (UPLINK_MBIT * MBIT)
    return {"proxy": program, "client": client_name, "percent_of_uplink": round(percent), **result}


def reverse_proxies(plan: Plan) -> Json:
    """Each client through each proxy. The uploads run at once, each with its own cluster and uplink."""

    def measure(case: tuple[str, str]) -> Json:
        work = plan.work / "-".join(case)
        work.mkdir()
        return upload_through_proxy(work, *case, mib=plan.size(240, 9))

    cases = [(program, client_name) for program in proxies.PROGRAMS for client_name in ("boto3", "aws")]
    with ThreadPoolExecutor(len(cases)) as threads:
        return {"uploads": list(threads.map(measure, cases))}
