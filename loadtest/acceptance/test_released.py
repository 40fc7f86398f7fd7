"""What a release has stored opens whole in this version: one archive for each, made by its own programs (released.py)."""

import json
import pathlib
import re
import subprocess
import tarfile
from collections.abc import Iterator
from typing import Any

import pytest
import released_0_2
import released_0_3
import released_0_4
import released_0_5
from conftest import BIN
from hostile_store import HostileStore
from released import look
from released_home import Home
from shares import eventually
from test_restore import objects
from test_server import KEY, USER, NewServer, Server, new_server

__all__ = ["new_server"]
ARCHIVES = sorted((pathlib.Path(__file__).parent / "released").glob("*.tar.xz"))


@pytest.fixture
def origin() -> Iterator[HostileStore]:
    with released_0_2.origin_store() as store:
        yield store


def differences(now: Any, then: Any, where: str = "") -> list[str]:
    """What has changed; fields may have been added."""
    if isinstance(now, dict) and isinstance(then, dict):
        return [text for name in then for text in differences(now.get(name), then[name], f"{where}/{name}")]
    if isinstance(now, list) and isinstance(then, list) and len(now) == len(then):
        return [text for n in range(len(then)) for text in differences(now[n], then[n], f"{where}/{n}")]
    return [] if now == then else [f"{where}: {then!r} is now {now!r}"]


@pytest.mark.parametrize("archive", ARCHIVES[:3], ids=lambda path: path.name.removesuffix(".tar.xz"))
def test_stored_data_open_whole(archive: pathlib.Path, tmp_path: pathlib.Path, origin: HostileStore) -> None:
    with tarfile.open(archive) as packed:
        # Debian 12 has a Python without filters.
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(tmp_path)
    data = tmp_path / "data"
    held = json.loads((data / "held.json").read_text())
    open_cluster = released_0_3.ThreeZones if "0.3" in held else Home
    # Started twice: the first start may migrate what it finds.
    for _ in range(2):
        with open_cluster(BIN, data) as home:
            home.use(held["key"])
            home.ctl("key", "list")
            assert differences(look(home), held["seen"]) == []
            if added := held.get("0.2"):
                assert differences(released_0_2.look(home), added["seen"]) == []
            if "0.3" in held:
                assert differences(released_0_3.look(home), held["0.3"]) == []
    with open_cluster(BIN, data) as home:
        home.use(held["key"])
        home.ctl("key", "list")
        if "0.3" in held:
            released_0_3.check_work_continues(home)
        s3 = home.client()
        s3.put_object(Bucket="photos", Key="overwritten", Body=b"fourth")
        assert s3.get_object(Bucket="photos", Key="overwritten")["Body"].read() == b"fourth"
        if added := held.get("0.2"):
            released_0_2.check_rules_still_apply(home, added["credentials"])
            released_0_2.check_work_continues(home, origin)


def unpack_server(archive: pathlib.Path, server: Server) -> Any:
    """Gives the server an archived directory, with its own ports and path. Returns what the archive says about it."""
    subprocess.run(["tar", "-xf", archive, "-C", server.dir.parent], check=True)
    held = json.loads((server.dir.parent / "held.json").read_text())
    ports = dict(zip(held["ports"], released_0_4.ports(server), strict=True))
    for file in server.dir.glob("etc/hayloft/*.toml"):
        text = re.sub(r"(?<=:)\d+", lambda port: ports[port[0]], file.read_text())
        file.write_text(text.replace(held["dir"], str(server.dir)))
    return held


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_server_directory_of_0_4_starts(new_server: NewServer, tmp_path: pathlib.Path, is_moved: bool) -> None:
    server = new_server()
    held = unpack_server(ARCHIVES[3], server)
    if is_moved:
        original, server.dir = server.dir, tmp_path / "copy"
        subprocess.run(["cp", "-a", original, server.dir], check=True)
        server.run("storage", "--config", str(original / "etc/hayloft/storage.toml"), "rebuild-index")
        assert f"{original}, which may hold newer data" in server.fails()
        original.rename(tmp_path / "unused")
    data = str(server.dir / "var/lib/hayloft/data")
    server.run("extract", data, "--as-of", held["point"], "--to", str(tmp_path / "then"))
    assert (tmp_path / "then/photos/deleted").read_bytes() == released_0_4.DELETED
    for declared in (released_0_4.DECLARED, KEY):
        s3 = server.start(**declared).ready().client(USER, declared["HAYLOFT_SECRET_KEY"])
        keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket="photos")["Contents"]]
        assert {key: s3.get_object(Bucket="photos", Key=key)["Body"].read() for key in keys} == released_0_4.OBJECTS
        server.stop()


def test_a_server_directory_of_0_5_keeps_its_data_and_its_accepted_warnings(new_server: NewServer) -> None:
    server = new_server()
    held = unpack_server(ARCHIVES[4], server)

    def check_acceptances() -> None:
        warnings = released_0_5.warnings(server)
        for topic in released_0_5.ACCEPTED:
            assert [warning["isAccepted"] for warning in warnings if topic in warning["what"]] == [True], warnings
        assert [warning["isAccepted"] for warning in warnings if "HAYLOFT_BUKETS" in str(warning)] == [False], warnings
        server.run("health", "--strict")

    # Started twice: the first start may migrate what it finds.
    for _ in range(2):
        server.stop()
        s3 = server.start(HAYLOFT_BUKETS="a new mistake").ready().client()
        assert objects(s3) == released_0_4.OBJECTS
        eventually(check_acceptances)
    server.run("bucket", "restore", "photos", "--at", held["point"], "--yes")
    assert objects(s3) == {**released_0_4.OBJECTS, "deleted": released_0_4.DELETED}
    server.run("verify")


def test_there_is_an_archive_of_each_release() -> None:
    assert [path.name for path in ARCHIVES] == ["0.1.tar.xz", "0.2.tar.xz", "0.3.tar.xz", "0.4.tar.xz", "0.5.tar.xz"]
