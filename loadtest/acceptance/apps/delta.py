"""Processes append to one Delta table through several gateways, while others check that no version of it ever changes.

Usage: delta.py ROUNDS ENDPOINT...

Delta commits a version by creating its log entry with `If-None-Match: *`, and reads it with a plain GET. Each gateway
gets a writer, a reader of the log and a reader of the table. All that the readers saw is compared with the final log.
"""

import contextlib
import json
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed
from threading import Barrier, Event
from typing import Any

import boto3
import pyarrow as pa
import pyarrow.parquet as pq
from botocore.config import Config
from deltalake import DeltaTable, QueryBuilder, write_deltalake

BUCKET, PREFIX = "lake", "bales"
URI = f"s3://{BUCKET}/{PREFIX}"
SCHEMA = pa.schema([("bale", pa.string())])
BARRIER_TIMEOUT = 120

# The sorted values of the table's only column.
Rows = tuple[str, ...]


def storage_options(endpoint: str) -> dict[str, str]:
    return {"AWS_ENDPOINT_URL": endpoint, "AWS_ALLOW_HTTP": "true"}


def open_table(endpoint: str) -> DeltaTable:
    return DeltaTable(URI, storage_options=storage_options(endpoint))


def table_rows(table: DeltaTable) -> Rows:
    batches = QueryBuilder().register("bales", table).execute("select bale from bales")
    return tuple(sorted(bale for batch in batches for bale in batch["bale"].to_pylist()))


def s3_client(endpoint: str) -> Any:
    """Does not retry, because no read may fail on a healthy cluster."""
    return boto3.client("s3", endpoint_url=endpoint, config=Config(retries={"total_max_attempts": 1}))


def get(s3: Any, path: str) -> bytes:
    return s3.get_object(Bucket=BUCKET, Key=f"{PREFIX}/{path}")["Body"].read()


def log_entry(s3: Any, version: int) -> bytes:
    return get(s3, f"_delta_log/{version:020}.json")


def append(endpoint: str, writer: int, rounds: int, barrier: Barrier) -> list[str]:
    """Appends one row per round, and returns the acknowledged rows."""
    table, acknowledged = open_table(endpoint), []
    for number in range(rounds):
        # All writers start from the same version, so they race for the same log entry.
        barrier.wait()
        table.update_incremental()
        barrier.wait()
        bale = f"round {number} of writer {writer}"
        write_deltalake(table, pa.table({"bale": [bale]}, SCHEMA), mode="append")
        acknowledged.append(bale)
    return acknowledged


def watch_log(endpoint: str, done: Event) -> list[bytes]:
    """Polls for each next log entry, to read it while the writers still race for it."""
    s3 = s3_client(endpoint)
    entries: list[bytes] = []
    while not done.is_set():
        with contextlib.suppress(s3.exceptions.NoSuchKey):
            entries.append(log_entry(s3, len(entries)))
    return entries


def watch_table(endpoint: str, done: Event) -> set[tuple[int, Rows]]:
    """Follows the table as a long-running query engine does, and returns each version that it saw, with its rows."""
    table, seen = open_table(endpoint), set()
    while not done.wait(0.1):
        table.update_incremental()
        seen.add((table.version(), table_rows(table)))
    return seen


def replay(s3: Any, log: list[bytes]) -> list[Rows]:
    """The rows of each version. Unlike a query per version, this reads each data file only once."""
    rows: list[str] = []
    versions = []
    for entry in log:
        for action in map(json.loads, entry.splitlines()):
            if "add" in action:
                file = pq.ParquetFile(pa.BufferReader(get(s3, action["add"]["path"])))
                rows += file.read(use_threads=False)["bale"].to_pylist()
        versions.append(tuple(sorted(rows)))
    return versions


def main(rounds: int, endpoints: list[str]) -> None:
    s3 = s3_client(endpoints[0])
    s3.create_bucket(Bucket=BUCKET)
    DeltaTable.create(URI, SCHEMA, storage_options=storage_options(endpoints[0]))
    # The runtime of deltalake does not survive a fork.
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(3 * len(endpoints), context) as pool:
        done, barrier = manager.Event(), manager.Barrier(len(endpoints), timeout=BARRIER_TIMEOUT)
        log_readers = [pool.submit(watch_log, endpoint, done) for endpoint in endpoints]
        table_readers = [pool.submit(watch_table, endpoint, done) for endpoint in endpoints]
        writers = [pool.submit(append, endpoint, n, rounds, barrier) for n, endpoint in enumerate(endpoints)]
        try:
            # In order of completion, so that a writer's error is reported, not the others' broken barrier.
            acknowledged = tuple(sorted(bale for writer in as_completed(writers) for bale in writer.result()))
        finally:
            barrier.abort()
            done.set()

    for endpoint in endpoints:
        table = open_table(endpoint)
        rows = table_rows(table)
        assert rows == acknowledged, f"{endpoint} has the rows {rows}, but {acknowledged} were acknowledged"
        assert table.version() == len(acknowledged), f"{len(acknowledged)} appends made {table.version()} versions"

    log = [log_entry(s3, version) for version in range(len(acknowledged) + 1)]
    for entries in (reader.result() for reader in log_readers):
        assert len(entries) > len(log) // 2, f"a reader saw only {len(entries)} of {len(log)} log entries"
        for version, entry in enumerate(entries):
            assert entry == log[version], f"log entry {version} changed from {entry!r} to {log[version]!r}"

    versions = replay(s3, log)
    for seen in (reader.result() for reader in table_readers):
        assert len(seen) > 2, f"a reader saw only {len(seen)} of {len(log)} versions"
        for version, rows in sorted(seen):
            assert rows == versions[version], f"the rows of version {version} changed from {rows} to {versions[version]}"


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
