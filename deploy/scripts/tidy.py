#!/usr/bin/env python3
"""Checks what compilers don't: licences, features of the installed program, the top level of the tree, heads and lengths of files."""

import json
import pathlib
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator

ROOT = pathlib.Path(__file__).resolve().parents[2]
TOP = {"Cargo.toml", "Cargo.lock", "README.md", "LICENSE-MIT", "LICENSE-APACHE"}
CRATES = {"gateway", "storage", "common", "proto", "deploy", "loadtest"}
LICENCES = set(tomllib.loads((ROOT / ".deny.toml").read_text())["licenses"]["allow"])
# What passes it has to be split, by job.
MAX_LINES = 600


def tracked():
    out = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return [pathlib.Path(line) for line in out.splitlines() if (ROOT / line).exists()]


def allowed(expression):
    """Whether an SPDX expression can be met with the allowed licences."""
    expression = expression.replace("/", " OR ")
    options = re.split(r"\s+OR\s+", expression.replace("(", "").replace(")", ""))
    return any(all(part.strip() in LICENCES for part in re.split(r"\s+AND\s+", o)) for o in options)


def licences():
    out = subprocess.run(
        ["cargo", "metadata", "--format-version", "1", "--locked"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    for package in json.loads(out)["packages"]:
        licence = package["license"] or ""
        if not allowed(licence) and not package["license_file"]:
            yield f"{package['name']} {package['version']}: licence `{licence}` is not allowed by .deny.toml"


def features(*selection: str) -> set[tuple[str, str]]:
    """Each package of a build, with its features."""
    command = ["cargo", "tree", "--locked", *selection, "--prefix", "none", "--format", "{p}|{f}|"]
    out = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return {(" ".join(line.split("|")[0].split()[:2]), line.split("|")[1]) for line in out.splitlines() if line}


def testing_feature():
    """The program that users install must not contain planted bugs or test aids, whichever of its own features are on."""
    for package, enabled in sorted(features("--package", "hayloft", "--all-features", "--edges", "normal,build")):
        for feature in {"testing", "test-util"} & set(enabled.split(",")):
            yield f"{package}: the package `hayloft` enables its feature `{feature}`; only dev-dependencies and the simulator may"


def one_build() -> Iterator[str]:
    """`cargo test -p CRATE` must select the same features as `cargo test`, or it would compile its dependencies again."""
    whole = features("--workspace")
    # hayloft-planted has no tests, and its feature is the one that the others enable.
    for member in sorted({package.split()[0] for package, _ in whole if package.startswith("hayloft")} - {"hayloft-planted"}):
        for package, _ in sorted(features("--package", member) - whole):
            yield f"{member}: its tests get other features of {package} than the workspace's; see common/test-features"


def load_tester() -> Iterator[str]:
    """Only the simulator may link the daemons."""
    for package, _ in sorted(features("--package", "hayloft-loadtest", "--no-default-features", "--edges", "normal")):
        if package.startswith(("hayloft-storage", "hayloft-gateway")):
            yield f"{package}: hayloft-loadtest depends on it without the feature `sim`"


def tree(files):
    for path in files:
        top = path.parts[0]
        if not (top in CRATES or top in TOP or top.startswith(".")):
            yield f"{path}: only {', '.join(sorted(CRATES))} stand at the top level"


def heads(files):
    for path in files:
        if path.suffix != ".rs":
            continue
        text = (ROOT / path).read_text()
        if not text.startswith("//!") and not text.startswith("#!["):
            yield f"{path}: begin with a `//!` head: what it is for, what it guarantees, what it may not do"
        lines = text.count("\n")
        if lines > MAX_LINES:
            yield f"{path}: {lines} lines; split it"
        if re.search(r"\b(todo|unimplemented)!\(", text):
            yield f"{path}: unfinished"
        main = ROOT / path.with_name("main.rs")
        if path.parent.name == "tests" and path.stem != "main" and main.exists() and f"mod {path.stem};" not in main.read_text():
            yield f"{path}: it never runs; add it to main.rs"


def positional_fields(files: list[pathlib.Path]) -> Iterator[str]:
    """Messages and rows are arrays, in which a field takes the place of an omitted one before it."""
    omitted = re.compile(r"skip_serializing_if.*\n.* (\w+): .*,\n((?: *(?:///|#\[).*\n)*) *(?:pub )?\w+: ")
    for path in files:
        if re.fullmatch(r"proto/rpc/src/message/.*\.rs|common/src/schema/\w+\.rs", path.as_posix()):
            for field, following in omitted.findall((ROOT / path).read_text()):
                if "Never present without the field before it" not in following:
                    yield f"{path}: `{field}` can be omitted, but is not the last field; implement `Serialize` as `NodeStatus` does"


def main():
    files = tracked()
    problems = [*licences(), *testing_feature(), *one_build(), *load_tester(), *tree(files), *heads(files), *positional_fields(files)]
    print("\n".join(problems) if problems else f"{len(files)} files are tidy")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
