"""Runs every command of the guide as its pages print it, with the release's image, in homes behind NAT routers.

The pages are read like the rest of the manual (`loadtest/acceptance/manual_pages.py`). In `manual/` there, `containers.sh`
builds the machines, and `actions.sh` and `checks.sh` have the functions that markers call. `mistakes/` has a script for
each emergency. Run by `deploy/scripts/test.sh packages`, as root.
"""

import os
import pathlib
import shlex
import subprocess
import sys

import pytest
from test_containers import DIST, HARDENED, LIMITS

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "loadtest/acceptance"))

import manual_pages  # noqa: E402

GUIDE = ROOT / "deploy/docs/guide"
SUPPORT = ROOT / "loadtest/acceptance/manual"
MISTAKES = sorted(SUPPORT.glob("mistakes/*.sh"))
SETUP = ["first-bucket", "applications", "three-homes"]
# The emergencies start from a cluster with one gateway and one open port, which is the harder case.
# Monitoring comes before the optional gateways, which leave no warning to accept.
ROUTINE, EMERGENCIES = ["monitoring", "gateways", "space", "upgrading"], ["emergencies"]
TIMEOUT_SECONDS = 3600

# The manual's usual sandbox cannot run containers. These namespaces also have no route to the outside, and end all their
# processes with the script. The mounts hide what the fixtures and podman write to.
UNSHARE = ["unshare", "--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
PRIVATE_FILES = """
set -e
for directory in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 guide $directory; done
mkdir -p /run/etc/{upper,work}
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work guide /etc
rm -f /etc/resolv.conf
echo nameserver 127.0.0.1 >/etc/resolv.conf
"""


def page(name: str) -> str:
    return (GUIDE / f"{name}.md").read_text()


def typed_on(machine: str, name: str, heading: str) -> list[str]:
    """The commands that a section gives to `lyon`, for another machine."""
    script = manual_pages.script(name, manual_pages.section(page(name), heading).replace("\\\n", ""))
    return [line.replace("lyon", machine, 1) for line in script.splitlines() if line.startswith("typed lyon ")]


def functions() -> str:
    """The checks, and the guide's own commands for the scripts that repeat, skip or misplace its steps."""
    # For the steps that refer the reader to that section.
    join = ["join() { local name; for name; do", *typed_on("$name", "three-homes", "Invite your friends"), "done; }"]
    steps = [
        f"STEPS[{section}:{number}]={shlex.quote(commands)}"
        for path in sorted(GUIDE.glob("*.md"))
        for section, number, commands in manual_pages.numbered_steps(path.read_text())
    ]
    support = [(SUPPORT / file).read_text() for file in ("actions.sh", "checks.sh")]
    return "\n".join([*support, *join, "declare -A STEPS", *steps])


def script(names: list[str]) -> str:
    fixtures = [(SUPPORT / file).read_text() for file in ("fixtures.sh", "homes.sh", "containers.sh")]
    return "\n".join([PRIVATE_FILES, *fixtures, functions(), *(manual_pages.script(name, page(name)) for name in names)])


def run(text: str, home: pathlib.Path) -> None:
    (archive,) = DIST.glob("*.image.tar")
    (home / "guide.sh").write_text(text)
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(home),
        "PYTHON": sys.executable,
        "REPOSITORY": str(ROOT),
        "IMAGE": str(archive),
        "RESTRICTIONS": " ".join(HARDENED + LIMITS),
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    command = [*UNSHARE, "bash", "guide.sh"]
    if subprocess.run(command, cwd=home, env=environment, stdin=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS).returncode:
        pytest.fail("the last command after `==` in the output failed")


def test_every_page_is_run() -> None:
    assert sorted(SETUP + ROUTINE + EMERGENCIES) == sorted(path.stem for path in GUIDE.glob("*.md"))


def test_every_emergency_has_its_mistakes() -> None:
    sections = manual_pages.anchors(GUIDE / "emergencies.md") - {"7-emergencies"}
    assert sections == {path.stem for path in MISTAKES}


def test_routine_operation(tmp_path: pathlib.Path) -> None:
    run(script(SETUP + ROUTINE), tmp_path)


def test_promises_without_a_command(tmp_path: pathlib.Path) -> None:
    several_disks = manual_pages.script("space", manual_pages.section(page("space"), "Use several disks in one machine"))
    variants = (SUPPORT / "variants.sh").read_text()
    run("\n".join([script(SETUP), f"use_several_disks() {{\n{several_disks}}}", variants]), tmp_path)


@pytest.mark.parametrize("is_theft", [False, True], ids=["accidents", "thefts"])
def test_each_emergency(is_theft: bool, tmp_path: pathlib.Path) -> None:
    """Thefts have a cluster of their own, because every later recovery would lock out the clients again."""
    text = page("emergencies")
    headings = [heading for heading in manual_pages.headings(text) if ("stolen" in heading) == is_theft]
    sections = [manual_pages.script("emergencies", manual_pages.section(text, heading)) for heading in headings]
    run("".join([script(SETUP), *sections]), tmp_path)


@pytest.mark.parametrize("mistakes", MISTAKES, ids=lambda path: path.stem)
def test_a_mistake_ends_in_the_promised_state_or_a_refusal(mistakes: pathlib.Path, tmp_path: pathlib.Path) -> None:
    run(script(SETUP) + mistakes.read_text(), tmp_path)
