"""What ranged reads and renames cost on real processes, and that reading less never serves damaged bytes."""

import io
import os
import pathlib
import random
import re
import signal
import threading

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import Cluster
from test_rolling import programs_of

MIB = 1 << 20
DATA = random.Random(1).randbytes(48 * MIB)


class Film:
    """A cluster of one node, with an object that was uploaded in parts."""

    def __init__(self, cluster: Cluster) -> None:
        cluster.options |= {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
        self.cluster, self.s3 = cluster.start(), cluster.client()
        self.name = {"Bucket": cluster.s3["bucket"], "Key": "film"}
        self.s3.upload_fileobj(io.BytesIO(DATA), **self.name)

    def bytes_read(self, *roles: str) -> int:
        """From files, cached or not. Sockets do not count."""
        files = [pathlib.Path(f"/proc/{self.cluster.processes(role)[0]['pid']}/io") for role in roles]
        return sum(int(re.findall(r"rchar: (\d+)", file.read_text())[0]) for file in files)

    def seek(self, at: int) -> None:
        assert self.s3.get_object(**self.name, Range=f"bytes={at}-{at + 4095}")["Body"].read() == DATA[at : at + 4096]


@pytest.fixture
def film(own_cluster: Cluster) -> Film:
    return Film(own_cluster)


def test_seeks_and_a_rename_read_no_whole_blocks(film: Film) -> None:
    def cost_of_round() -> int:
        before = film.bytes_read("storage", "gateway")
        for at in [*range(0, len(DATA), 1_234_567), MIB - 1, len(DATA) - 1]:
            film.seek(at)
        film.s3.copy(film.name, film.name["Bucket"], "renamed")
        return film.bytes_read("storage", "gateway") - before

    # Background work can add to a round.
    assert any(cost_of_round() < 2 * MIB for _ in range(5))
    renamed = film.s3.get_object(Bucket=film.name["Bucket"], Key="renamed")
    assert renamed["ETag"] == film.s3.head_object(**film.name)["ETag"]
    assert renamed["Body"].read() == DATA


def test_a_flipped_bit_in_a_range_is_not_served(film: Film) -> None:
    film.seek(5 * MIB)
    for segment in film.cluster.dir.rglob("*.seg"):
        with segment.open("r+b") as file:
            stored = bytearray(file.read())
            stored[4000::4096] = bytes(byte ^ 1 for byte in stored[4000::4096])
            os.pwrite(file.fileno(), stored, 0)
    with pytest.raises((BotoCoreError, ClientError)):
        film.seek(5 * MIB)


def test_one_slow_read_does_not_end_local_reads(film: Film) -> None:
    node = film.cluster.processes("storage")[0]["pid"]
    body = film.s3.get_object(**film.name)["Body"]
    os.kill(node, signal.SIGSTOP)
    resume = threading.Timer(3, os.kill, [node, signal.SIGCONT])
    resume.start()
    assert body.read() == DATA
    resume.join()
    before = film.bytes_read("gateway")
    assert film.s3.get_object(**film.name)["Body"].read() == DATA
    assert film.bytes_read("gateway") - before >= MIB


@pytest.mark.parametrize("first", ["gateway", "storage"])
def test_an_upgrade_keeps_seeks_and_renames_right(own_cluster: Cluster, first: str) -> None:
    """One gateway stays on 0.5. The object is long enough for its block list to leave its row."""
    cluster, data = own_cluster.start(programs=programs_of("0.5")), DATA + DATA[: 20 * MIB]
    gateway, nodes, key = cluster.processes("gateway")[0], cluster.processes("storage"), "film"
    cluster.client().upload_fileobj(io.BytesIO(data), "dev", key)
    etag = cluster.client().head_object(Bucket="dev", Key=key)["ETag"]
    for process in [gateway, *nodes] if first == "gateway" else [*nodes, gateway]:
        cluster.replace(process)
        cluster.client().copy({"Bucket": "dev", "Key": key}, "dev", key := process["name"])
        for s3 in (cluster.client(), cluster.client(1)):
            for at in [0, MIB - 1, 33_333_333, 33_333_333, len(data) - 1]:
                got = s3.get_object(Bucket="dev", Key=key, Range=f"bytes={at}-{at + 4095}")
                assert (got["Body"].read(), got["ETag"], got["Metadata"]) == (data[at : at + 4096], etag, {})
