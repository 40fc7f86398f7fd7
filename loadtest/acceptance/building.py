"""Programs of other projects, built by the tests that need them. What is not new, their own tools skip."""

import fcntl
import os
import pathlib
import shutil

import pytest
from conftest import ROOT, run

# By this process: several tests use the same.
BUILT: set[str] = set()


def built(name: str, *commands: list[str]) -> pathlib.Path:
    """The folder of a project, copied out of `sdks` and built there."""
    if missing := [command[0] for command in commands if not shutil.which(command[0])]:
        pytest.skip(f"{missing[0]} is not installed")
    folder = ROOT / "target" / "clients" / name
    if name not in BUILT:
        folder.mkdir(parents=True, exist_ok=True)
        with open(folder.with_suffix(".lock"), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            shutil.copytree(pathlib.Path(__file__).parent / "sdks" / name, folder, dirs_exist_ok=True)
            for command in commands:
                run(command, {**os.environ}, cwd=folder, timeout=900)
        BUILT.add(name)
    return folder
