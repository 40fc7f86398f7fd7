"""`hayloft-loadtest beside` with Hayloft alone, in small cases."""

import os
import pathlib

from conftest import BIN, run


def test_a_store_is_started_measured_and_stopped(tmp_path: pathlib.Path) -> None:
    data, page = tmp_path / "data", tmp_path / "page.md"
    small = "--copies=1 --rounds=1 --only=put/1KiB,photos/c4 --concurrency=4 --seconds=0.2 --warm-up=0 --photos=4".split()
    run([BIN / "hayloft-loadtest", "beside", *small, f"--dir={data}", f"--markdown={page}"], dict(os.environ))
    for row in ("| put 1KiB, 4 clients | ", "| photos, 4 clients | ", "| synced when it answers | yes |"):
        assert row in page.read_text()
    assert list(data.iterdir()) == [], "the data are left behind"
