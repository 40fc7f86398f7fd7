"""Small runs of `hayloft-loadtest feed` and `feed-bench`. The full ones are in loadtest/docs/feed.md."""

import os
import pathlib

from conftest import BIN, run
from old_stores import STORES


def loadtest(directory: pathlib.Path, command: str, options: str, *more: str) -> str:
    arguments = [BIN / "hayloft-loadtest", command, "--dir", directory, *options.split(), *more]
    return str(run(arguments, os.environ))


def test_no_event_is_lost_when_daemons_are_killed(tmp_path: pathlib.Path) -> None:
    minio = ["--minio", f"{STORES}/minio"] if STORES else []
    output = loadtest(tmp_path, "feed", "--writes 800 --seconds 16 --outage-seconds 6 --catch-up-seconds 120", *minio)
    assert output.splitlines()[-1].startswith("PASS"), output


def test_the_benchmark_measures_every_case(tmp_path: pathlib.Path) -> None:
    output = loadtest(tmp_path, "feed-bench", "--rounds 1 --puts 50 --samples 5 --backlog 50")
    for row in ["no feed", "a webhook call for each", "to its webhook call", "events/s", "releasing a lock"]:
        assert row in output, output
