"""Prints the software bill of materials of a release for one architecture, as CycloneDX: `sbom.py amd64`.

It lists the crates that are linked into the program, and the Debian packages whose files `image.sh` copies into the image.
"""

import json
import pathlib
import subprocess
import sys
import tomllib
import urllib.parse
from collections.abc import Iterator
from typing import Any

Component = dict[str, Any]

ROOT = pathlib.Path(__file__).resolve().parents[2]
TARGETS = {"amd64": "x86_64-unknown-linux-gnu", "arm64": "aarch64-unknown-linux-gnu"}


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def component(kind: str, name: str, version: str) -> Component:
    purl = f"pkg:{kind}/{name}@{urllib.parse.quote(version)}"
    return {"type": "library", "name": name, "version": version, "purl": purl}


def crates(architecture: str) -> Iterator[Component]:
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    checksums = {(crate["name"], crate["version"]): crate["checksum"] for crate in locked if "checksum" in crate}
    options = ["--edges=normal,no-proc-macro", f"--target={TARGETS[architecture]}", "--prefix=none", "--format={p}|{l}|"]
    for line in sorted(
        {line.removesuffix(" (*)") for line in output("cargo", "tree", "--locked", "-p", "hayloft", *options).splitlines()}
    ):
        package, licence, _ = line.split("|")
        name, version = package.split()[0], package.split()[1].removeprefix("v")
        # The workspace's own crates have no checksum.
        if checksum := checksums.get((name, version)):
            yield component("cargo", name, version) | {
                "hashes": [{"alg": "SHA-256", "content": checksum}],
                "licenses": [{"expression": licence.replace("/", " OR ")}],
            }


def debian_packages(architecture: str) -> Iterator[Component]:
    suffix = "" if architecture == output("dpkg", "--print-architecture") else f"-{architecture}-cross"
    names = [f"libc6{suffix}", f"libgcc-s1{suffix}", "ca-certificates"]
    for name in names + (["tzdata"] if pathlib.Path("/usr/share/zoneinfo").is_dir() else []):
        yield component("deb/debian", name, output("dpkg-query", "--show", "--showformat=${Version}\n", name).split()[0])


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1] not in TARGETS:
        sys.exit(f"usage: {sys.argv[0]} {'|'.join(TARGETS)}")
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "hayloft", "version": version}},
        "components": [*crates(sys.argv[1]), *debian_packages(sys.argv[1])],
    }
    print(json.dumps(document, indent=1))


if __name__ == "__main__":
    main()
