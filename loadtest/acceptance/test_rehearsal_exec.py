"""`hayloft-loadtest rehearse --exec`: users' programs on an emulated cluster. The tests need root to become another user."""

import json
import os
import pathlib
import re
import secrets
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest
from conftest import BIN, ROOT, wait_for
from machines import ENVIRONMENT
from playwright.sync_api import Browser
from test_reports import loadtest, shown

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
# One gateway without a node of its own, so that reads cross the links too.
DISTANT = """
name = "a distant gateway"
inside = { rtt_ms = 0.5 }
outside = { rtt_ms = 30 }
host = [
    { name = "app", zone = "shop", roles = ["gateway"] },
    { name = "client", zone = "shop", roles = ["client"] },
    { name = "paris", zone = "paris", roles = ["storage"], up_mbit = 40 },
    { name = "lyon", zone = "lyon", roles = ["storage"], up_mbit = 40 },
    { name = "nantes", zone = "nantes", roles = ["storage"], up_mbit = 40 },
]
"""


@pytest.fixture
def home() -> Iterator[pathlib.Path]:
    """A directory of the user nobody, with the programs."""
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        for program in ("hayloft", "hayloft-storage", "hayloft-gateway", "hayloft-loadtest"):
            shutil.copy(BIN / program, directory)
        for inner in ("python", "tmp"):
            (directory / inner).mkdir()
            shutil.chown(directory / inner, "nobody")
        shutil.chown(directory, "nobody")
        yield directory
        assert not list((directory / "tmp").iterdir())


def as_nobody(home: pathlib.Path, script: str) -> subprocess.CompletedProcess[str]:
    """The variables of another store must not reach the program. `python/` has the tests' packages."""
    setup = 'mount -t tmpfs none /dev/net; mknod -m 666 /dev/net/tun c 10 200; mount --bind "$0" python; exec "$@"'
    user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    command = ["unshare", "--mount", "sh", "-ec", setup, sys.prefix, *user, "sh", "-ec", script]
    path = f"{home}:{pathlib.Path(shutil.which('rclone') or '/usr/bin/rclone').parent}:/usr/bin"
    env = {"PATH": path, "HOME": str(home), "TMPDIR": str(home / "tmp")}
    env |= {"AWS_SESSION_TOKEN": "other", "AWS_PROFILE": "other"}
    return subprocess.run(command, cwd=home, env=env, capture_output=True, text=True, timeout=300)


def report_in(directory: pathlib.Path) -> Any:
    return json.loads((directory / "hayloft-report.json").read_text())


def sent_by(program: Any, *sites: str) -> int:
    return sum(line["bytes"] for line in program["lines"] if line["from"] in sites)


def test_the_readme_runs_rclone_without_root(home: pathlib.Path, browser: Browser) -> None:
    blocks = re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "loadtest/README.md").read_text())
    (home / "photos").mkdir()
    for number in range(5):
        (home / f"photos/{number}.jpg").write_bytes(os.urandom(2_000_000))
    done = as_nobody(home, next(block for block in blocks if "--exec 'rclone" in block))
    assert (done.returncode, done.stdout) == (0, "") and "5 matching files" in done.stderr, done.stderr
    report = report_in(home)
    (upload, check), (puts, gets) = report["programs"], [run["operations"] for run in report["runs"]]
    assert (puts["PutObject"]["calls"], gets["GetObject"]["calls"], upload["sent_bytes"]) == (5, 5, 10_000_000)
    assert puts["PutObject"]["bytes_between_sites"] == pytest.approx(4.2e6, rel=0.2)
    assert sent_by(upload, "home2") > 10_000_000 and not report["runs"][0]["error_kinds"]
    # The site has a copy.
    assert (check["site"], check["cut"], sent_by(check, "home3")) == ("home2", "home3", 0) and sent_by(check, "home1") < 1e6
    page = shown(browser, home / "hayloft-report.html")
    assert all(part in page for part in ("With home3 cut off, 2.rclone", "each link during 1.rclone", "idle cluster"))
    assert ".jpg" not in (home / "hayloft-report.html").read_text()


def test_pyarrow_reads_one_column_without_root(home: pathlib.Path, browser: Browser) -> None:
    (home / "distant.toml").write_text(DISTANT)
    shutil.copy(ROOT / "loadtest/acceptance/apps/parquet.py", home)
    # The environment's link to its interpreter may lead through a private directory.
    packages = pathlib.Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)
    python = f"PYTHONPATH=python/{packages} {os.path.realpath(sys.executable)}"
    commands = " ".join(f"--exec '{python} parquet.py {action}'" for action in ("write", "read"))
    done = as_nobody(home, f"hayloft-loadtest rehearse distant.toml {commands}")
    assert done.returncode == 0, done.stderr
    written, read = done.stdout.splitlines()
    report = report_in(home)
    (writer, reader), ranges = report["programs"], report["runs"][1]["operations"]["GetObject, range"]
    assert written == read and 0 < reader["received_bytes"] < writer["sent_bytes"] / 10
    assert sent_by(reader, "paris", "lyon", "nantes") > reader["received_bytes"] / 2
    assert ranges["first_byte_p50_ms"] <= ranges["p50_ms"] and ranges["bytes_between_sites"] > 0
    assert "GetObject, range" in shown(browser, home / "hayloft-report.html")


def test_refusals_and_failures_are_told_apart(tmp_path: pathlib.Path) -> None:
    (tmp_path / "closed.toml").write_text(re.sub('(name = "(app|lyon|nantes)",)', r"\1 nat = true,", DISTANT))
    aws = f"AWS_MAX_ATTEMPTS=1 {sys.executable} -m awscli --cli-read-timeout=3 s3"
    refused, failed = f"{aws} mb s3://own; ! {aws} ls s3://missing", f"{aws} cp {tmp_path}/closed.toml s3://own"
    options = ["--exec", refused, "--exec", failed, "--cut=paris", f"--html={tmp_path}/hayloft-report.html"]
    loadtest("rehearse", tmp_path / "closed.toml", *options, code=1)
    before, during = report_in(tmp_path)["runs"]
    assert (before["failed"], before["error_kinds"]) == (0, {"ListObjects: 404 NoSuchBucket": 1})
    assert during["failed"] == during["operations"]["PutObject"]["errors"] == 1


def processes_with(word: str) -> list[str]:
    return subprocess.run(["pgrep", "-f", word], capture_output=True, text=True).stdout.split()


@pytest.mark.parametrize(("end", "code"), [("exit", 7), ("time limit", 124), ("signal", 1)])
def test_output_and_exit_code_pass_through_and_nothing_is_left(tmp_path: pathlib.Path, end: str, code: int) -> None:
    (tmp_path / "tmp").mkdir()
    daemon = f"sleep 900.{secrets.randbelow(10**9)}"
    script = f'trap "" TERM; (setsid {daemon} &); cat; echo "$AWS_SECRET_ACCESS_KEY" >secret; echo problem >&2; '
    script += "exit 7" if end == "exit" else daemon
    limit = "3s" if end == "time limit" else "5m"
    command = [BIN / "hayloft-loadtest", "rehearse", "one-site", "--exec", script, "--exec=echo next", "--time-limit", limit]
    env, pipe = ENVIRONMENT | {"TMPDIR": str(tmp_path / "tmp")}, subprocess.PIPE
    (tmp_path / "input").write_bytes(b"\xff\x1b[1m")
    with (
        (tmp_path / "input").open() as stdin,
        subprocess.Popen(command, cwd=tmp_path, env=env, stdin=stdin, stdout=pipe, stderr=pipe) as run,
    ):
        if end == "signal":
            wait_for((tmp_path / "secret").exists, 120)
            run.send_signal(signal.SIGTERM)
        out, errors = run.communicate(timeout=200)
    assert (run.returncode, out) == (code, b"\xff\x1b[1m") and b"problem" in errors, errors
    assert not processes_with(daemon) and not processes_with(str(tmp_path / "tmp"))
    assert not list((tmp_path / "tmp").iterdir())
    report = report_in(tmp_path)
    assert [program["exit_code"] for program in report["programs"]] == [7 if end == "exit" else None]
    assert (tmp_path / "secret").read_text().strip() not in json.dumps(report) and "It sent no request" in json.dumps(report)


def test_mistakes_are_refused_before_anything_starts() -> None:
    assert "only home1, home2, home3" in loadtest("rehearse", "--exec=true", "--at=rome", code=1)
    assert "--cut: no node" in loadtest("rehearse", "--exec=true", "--cut=rome", code=1)
    assert "--exec" in loadtest("rehearse", "--cut=home2", code=2)
    assert "cannot be used with" in loadtest("rehearse", "--exec=true", "--mix=get=1", code=2)
