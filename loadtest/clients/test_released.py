"""What a release has stored opens whole in this version: one archive for each, made by its own programs (released.py)."""

import json
import pathlib
import tarfile
from typing import Any

import pytest
from conftest import BIN
from released import Home, look

ARCHIVES = sorted((pathlib.Path(__file__).parent / "released").glob("*.tar.xz"))


def differences(now: Any, then: Any, where: str = "") -> list[str]:
    """What has changed; fields may have been added."""
    if isinstance(now, dict) and isinstance(then, dict):
        return [text for name in then for text in differences(now.get(name), then[name], f"{where}/{name}")]
    return [] if now == then else [f"{where}: {then!r} is now {now!r}"]


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def test_stored_data_open_whole(archive: pathlib.Path, tmp_path: pathlib.Path) -> None:
    with tarfile.open(archive) as packed:
        # Debian 12 has a Python without filters.
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(tmp_path)
    data = tmp_path / "data"
    held = json.loads((data / "held.json").read_text())
    # Started twice: the first start may migrate what it finds.
    for _ in range(2):
        with Home(BIN, data) as home:
            home.use(held["key"])
            home.ctl("key", "list")
            assert differences(look(home), held["seen"]) == []
    with Home(BIN, data) as home:
        home.use(held["key"])
        home.ctl("key", "list")
        s3 = home.client()
        s3.put_object(Bucket="photos", Key="overwritten", Body=b"fourth")
        assert s3.get_object(Bucket="photos", Key="overwritten")["Body"].read() == b"fourth"


def test_there_is_an_archive() -> None:
    assert ARCHIVES
