#!/usr/bin/env python3
"""Checks that modules import only what the tables in the crates' README.md allow, and that imports form no loop.

The third column of a table under "Modules" names what a module may import: modules of its own crate (`codec id`; the name
of its own folder may be left out), of others (`common::{env, id}`, or `common` for all of it), "all above" for every row
above it, "all" for everything. What stands in brackets is for readers. What is "free for all" may be imported by every
module. A crate's `http` includes `proto::http`, on which it is built. Tests may import what they like.

An import is a path, in a `use` or elsewhere. A name that a module passes on is an import of the file in which it stands.

    imports.py              checks
    imports.py MODULE       says what the files of a module import (`storage::workers`)
"""

import pathlib
import re
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field

ROOT = pathlib.Path(__file__).resolve().parents[2]
# Those that are checked, and those that may be imported, too.
CRATES = ("common", "proto", "storage", "gateway", "loadtest", "deploy")
# The directory of each library, and the module as which one of the crates above exports it.
LIBRARIES: dict[str, tuple[str, ...]] = {
    **{crate: (crate,) for crate in CRATES if crate != "deploy"},
    **{f"gateway/{layer}": ("gateway", layer) for layer in ("data", "http", "api", "remote", "jobs", "admin")},
    "common/planted": ("common", "planted"),
    "proto/admin": ("proto", "admin"),
    "proto/rpc": ("proto",),
    "deploy/cli": ("deploy",),
    "loadtest/core": ("loadtest",),
    "loadtest/sim": ("loadtest", "sim"),
}
# The same modules, by the library's name in a path.
IMPORTED_AS = {
    tomllib.loads((ROOT / directory / "Cargo.toml").read_text())["package"]["name"].replace("-", "_"): root
    for directory, root in LIBRARIES.items()
}

# Beside each crate's top level, the folders whose entries form layers.
LAYERED = {("proto", "transport"), ("proto", "quorum"), ("storage", "workers"), ("gateway", "api"), ("gateway", "jobs")}

TOKEN = re.compile(r"[A-Za-z_][A-Za-z0-9_]*|::|#!?\[|[{}()\[\];,*=]")
# What holds no path, though it may look like one, or like a bracket.
NO_NAMES = re.compile(
    r"""
    //[^\n]* | /\*.*?\*/                                      # comments
    | (?<!\.)\.\s*[a-z_]\w*                                   # fields and methods
    | \buse<[^>]*>                                            # what a type captures
    | (?<=\bpub)\([\w:\s]+\)                                  # pub(in …)
    | \bb?r(\#*)".*?"\1 | b?"(?:\\.|[^"\\])*"                 # strings
    | b?'(?:\\.[^']*|[^\\'])'                                # characters
    """,
    re.DOTALL | re.VERBOSE,
)
CLOSING = {"{": "}", "(": ")", "[": "]", "#[": "]", "#![": "]"}

Path = tuple[str, ...]


@dataclass
class Module:
    """A file of a crate, which is a module."""

    # What `crate` means in it.
    root: Path
    path: Path
    file: pathlib.Path
    # Names that it has from elsewhere, and where they come from; `*` for all of a module.
    brought: list[tuple[str, Path]] = field(default_factory=list)
    # Paths that it uses, from a crate on.
    uses: set[Path] = field(default_factory=set)


def closing(tokens: list[str], at: int) -> int:
    """The place of the bracket that closes the one at `at`."""
    open_, close, depth = tokens[at], CLOSING[tokens[at]], 0
    opening = {"["} if open_.startswith("#") else {open_}
    for place in range(at, len(tokens)):
        if place == at or tokens[place] in opening or (close == "]" and tokens[place] in ("#[", "#![")):
            depth += 1
        elif tokens[place] == close:
            depth -= 1
            if depth == 0:
                return place
    raise ValueError(f"no {close} closes {open_}")


def without_tests(tokens: list[str], tests: set[str]) -> list[str]:
    """Leaves out what is compiled for tests only; modules in files of their own are added to `tests`."""
    kept: list[str] = []
    at = 0
    while at < len(tokens):
        if tokens[at] != "#[" or tokens[at + 1 : at + 5] != ["cfg", "(", "test", ")"]:
            kept.append(tokens[at])
            at += 1
            continue
        at = closing(tokens, at) + 1
        while tokens[at] == "#[":
            at = closing(tokens, at) + 1
        start = at
        while tokens[at] not in ("{", ";"):
            at = closing(tokens, at) + 1 if tokens[at] in ("(", "[") else at + 1
        if "mod" in tokens[start:at] and tokens[at] == ";":
            tests.add(tokens[at - 1])
        if tokens[at] == "{":
            at = closing(tokens, at)
            # An import ends behind its brackets.
            at += tokens[at + 1 : at + 2] == [";"]
        at += 1
    return kept


def flat(tokens: list[str]) -> list[str]:
    """Takes modules that stand in the middle of a file for parts of it: above them is the file itself."""
    tokens = tokens.copy()
    for at, token in enumerate(tokens):
        if token == "mod" and tokens[at + 2] == "{":
            inside = range(at + 3, closing(tokens, at + 2))
            for place in inside:
                if tokens[place] == "super" and tokens[place - 1] != "::":
                    tokens[place] = "self"
    return tokens


def tree(tokens: list[str], at: int, prefix: Path) -> tuple[list[tuple[str, Path]], int]:
    """The names that a `use` brings, each with its path, and where the tokens go on."""
    names: list[tuple[str, Path]] = []
    path = prefix
    while True:
        token = tokens[at]
        if token == "{":
            at += 1
            while tokens[at] != "}":
                more, at = tree(tokens, at, path)
                names += more
                at += tokens[at] == ","
            return names, at + 1
        if token in (",", "}", ";"):
            return [*names, (path[-1], path)], at
        if token == "as":
            return [*names, (tokens[at + 1], path)], at + 2
        if token == "*":
            return [*names, ("*", (*path, "*"))], at + 1
        if token != "::" and not (token == "self" and path):
            path = (*path, token)
        at += 1


class House:
    """All crates' modules."""

    def __init__(self) -> None:
        self.modules: dict[Path, Module] = {}
        for directory, root in LIBRARIES.items():
            self.read(ROOT / directory / "src", root)

    def read(self, source: pathlib.Path, root: Path) -> None:
        tests: set[Path] = set()
        found: list[tuple[Module, list[str]]] = []
        for file in sorted(source.rglob("*.rs")):
            below = file.relative_to(source).with_suffix("").parts
            if below == ("main",) or below[0] == "bin":
                continue
            path = (*root, *(part for part in below if part not in ("lib", "mod")))
            module = Module(root, path, file)
            text = file.read_text()
            tests |= {(*path[:-1], name) for name in re.findall(r'#\[cfg\(test\)\]\s*#\[path = "(\w+)\.rs"\]', text)}
            names: set[str] = set()
            tokens = flat(without_tests(TOKEN.findall(NO_NAMES.sub(" ", text)), names))
            tests |= {(*path, name) for name in names}
            self.modules[path] = module
            found.append((module, tokens))
        for module, _ in found:
            if any(module.path[:length] in tests for length in range(len(module.path) + 1)):
                del self.modules[module.path]
        for module, tokens in found:
            if module.path in self.modules:
                self.read_paths(module, tokens)

    def read_paths(self, module: Module, tokens: list[str]) -> None:
        """Finds what a module passes on and uses."""
        names: dict[str, Path] = {}
        passed_on: list[tuple[str, Path]] = []
        rest: list[str] = []
        at = 0
        while at < len(tokens):
            if tokens[at] != "use":
                rest.append(tokens[at])
                at += 1
                continue
            is_public = at > 0 and tokens[at - 1] == "pub"
            brought, at = tree(tokens, at + 1, ())
            for name, path in brought:
                if (whole := self.absolute(module, path, names)) is None:
                    continue
                module.brought.append((name, whole))
                if is_public:
                    passed_on.append((name, whole))
                else:
                    module.uses.add(whole)
                names[name] = whole
        for at, token in enumerate(rest):
            if at > 0 and rest[at - 1] == "::":
                continue
            path = (token,)
            end = at
            while end + 2 < len(rest) and rest[end + 1] == "::" and re.match(r"\w", rest[end + 2]):
                path = (*path, rest[end + 2])
                end += 2
            if len(path) > 1 and (whole := self.absolute(module, path, names)):
                module.uses.add(whole)
        spoken = {token for before, token in zip(["", *rest], rest, strict=False) if before != "mod"}
        module.uses |= {path for name, path in passed_on if name in spoken}

    def absolute(self, module: Module, path: Path, names: dict[str, Path]) -> Path | None:
        """A path from a crate on; none if it does not lead to a module of ours."""
        first, rest = path[0], path[1:]
        if first == "crate":
            return (*module.root, *rest)
        if first == "self":
            return (*module.path, *rest)
        if first == "super":
            base = module.path[:-1]
            while rest and rest[0] == "super":
                base, rest = base[:-1], rest[1:]
            return (*base, *rest)
        if first in IMPORTED_AS:
            return (*IMPORTED_AS[first], *rest)
        if first in names:
            return (*names[first], *rest)
        if (*module.path, first) in self.modules:
            return (*module.path, *path)
        return None

    def resolve(self, path: Path, seen: frozenset[Path] = frozenset()) -> Module | None:
        """The module in which stands what a path names."""
        length = next((n for n in range(len(path), 0, -1) if path[:n] in self.modules), 0)
        if not length or path in seen:
            return None
        module = self.modules[path[:length]]
        if length < len(path):
            for name, target in module.brought:
                if name == path[length] and target != path:
                    return self.resolve((*target, *path[length + 1 :]), seen | {path}) or module
            for name, target in module.brought:
                inside = self.resolve((*target[:-1], path[length]), seen | {path}) if name == "*" else None
                if inside and re.search(rf"\b{path[length]}\b", inside.file.read_text()):
                    return inside
        return module

    def imports(self, module: Module) -> set[Path]:
        """The files that a module imports."""
        found = (self.resolve(path) for path in module.uses if path[-1] != "*" or len(path) > 1)
        return {other.path for other in found if other and other.path != module.path}


def loops(edges: dict[Path, set[Path]]) -> list[list[Path]]:
    """Groups of files in which each leads to every other (Tarjan)."""
    index: dict[Path, int] = {}
    low: dict[Path, int] = {}
    stack: list[Path] = []
    groups: list[list[Path]] = []

    def visit(node: Path) -> None:
        index[node] = low[node] = len(index)
        stack.append(node)
        for other in sorted(edges[node]):
            if other not in index:
                visit(other)
                low[node] = min(low[node], low[other])
            elif other in stack:
                low[node] = min(low[node], index[other])
        if low[node] == index[node]:
            group = stack[stack.index(node) :]
            del stack[stack.index(node) :]
            if len(group) > 1:
                groups.append(sorted(group))

    for node in sorted(edges):
        if node not in index:
            visit(node)
    return groups


def folder_loops(edges: dict[Path, set[Path]]) -> Iterator[str]:
    """Describes the loops among the entries of each layered folder, except its `mod.rs`. A subfolder counts as one."""
    siblings: dict[Path, set[Path]] = {}
    examples: dict[tuple[Path, Path], str] = {}
    for path, imported in sorted(edges.items()):
        for other in sorted(imported):
            depth = next((n + 1 for n, (a, b) in enumerate(zip(path, other, strict=False)) if a != b), 0)
            if depth == 2 or (depth and path[: depth - 1] in LAYERED):
                siblings.setdefault(path[:depth], set()).add(other[:depth])
                siblings.setdefault(other[:depth], set())
                examples.setdefault((path[:depth], other[:depth]), f"{'::'.join(path[1:])} -> {'::'.join(other[1:])}")
    for group in loops(siblings):
        yield ", ".join(example for (a, b), example in examples.items() if a in group and b in group)


@dataclass
class Rule:
    """What a row of a table allows."""

    allowed: set[Path]
    everything: bool = False


def paths_of(text: str) -> Iterator[Path]:
    """The paths in `a b::{c, d}`."""
    for prefix, group, single in re.findall(r"([\w:]+)::\{([^}]*)\}|([\w:]+)", text):
        if single:
            yield tuple(single.split("::"))
        for name in group.split(",") if group else ():
            yield (*prefix.split("::"), *name.strip().split("::"))


def table(crate: str) -> tuple[dict[Path, Rule], set[Path]]:
    """The rows of a crate's table, and the modules that are free for all."""
    text = (ROOT / crate / "README.md").read_text()
    section = text.partition("\n## Modules\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\|([^|\n]*)\|[^|\n]*\|([^|\n]*)\|$", section, re.MULTILINE)
    rules: dict[Path, Rule] = {}
    free: set[Path] = {(crate, name) for name in re.findall(r"`(\w+)` is free for all", rows[0][1])} if rows else set()
    for names, imports in rows[2:]:
        modules = [(crate, *path) for path in paths_of(names)]
        if "free for all" in imports:
            free.update(modules)
        text = re.sub(r"\([^)]*\)", "", imports)
        allowed: set[Path] = set(modules)
        if "all above" in text:
            allowed |= set(rules)
        for quoted in re.findall(r"`([^`]+)`", text):
            for path in paths_of(quoted):
                if path[0] in CRATES and path[0] != crate:
                    allowed.add(path)
                else:
                    sibling = (*modules[0][:2], *path)
                    allowed.add(sibling if sibling[:3] in rules and (crate, path[0]) not in rules else (crate, *path))
        if (crate, "http") in allowed:
            allowed.add(("proto", "http"))
        everything = re.search(r"\ball\b(?! above)", text) is not None
        rules.update({name: Rule(allowed, everything) for name in modules})
    return rules, free


def row_of(path: Path, rules: dict[Path, Rule]) -> Path:
    """The innermost row that contains a module; its crate if there is none."""
    return next((path[:length] for length in range(len(path), 1, -1) if path[:length] in rules), path[:1])


def check(house: House) -> Iterator[str]:
    """What breaks a rule."""
    free = {path for crate in CRATES for path in table(crate)[1]}
    for crate in CRATES:
        rules, _ = table(crate)
        own = {path: module for path, module in house.modules.items() if path[0] == crate and len(path) > 1}
        edges = {path: house.imports(module) for path, module in own.items()}
        for row in sorted(rules.keys() - own.keys()):
            yield f"{crate}/README.md: `{'::'.join(row[1:])}` has a row and is no module"
        for path, imported in sorted(edges.items()):
            row = row_of(path, rules)
            if row not in rules:
                if imported or not any(other[: len(path)] == path for other in rules):
                    yield f"{crate}/README.md: the table of modules has no row for `{'::'.join(path[1:])}`"
                continue
            for other in sorted(imported) if not rules[row].everything else ():
                # A row does not cover modules below it that have their own rows. A crate's top is free for all.
                lengths = range(len(row_of(other, rules)), len(other) + 1)
                if len(other) > 1 and not any(other[:length] in rules[row].allowed | free for length in lengths):
                    file = own[path].file.relative_to(ROOT)
                    yield f"{file}: `{'::'.join(row[1:])}` may not import `{'::'.join(other)}` ({crate}/README.md)"
        inner = {path: {other for other in imported if other in own} for path, imported in edges.items()}
        for group in loops(inner):
            files = ", ".join(str(own[path].file.relative_to(ROOT / crate)) for path in group)
            yield f"{crate}: these files import each other in a loop: {files}"
        for loop in folder_loops(inner):
            yield f"{crate}: these imports form a loop among folders: {loop}"


def show(house: House, asked: str) -> None:
    """Prints what a module imports, file by file."""
    path = tuple(asked.split("::"))
    for other, module in sorted(house.modules.items()):
        if other[: len(path)] == path:
            print("::".join(other), "->", " ".join("::".join(found) for found in sorted(house.imports(module))))


def main() -> int:
    house = House()
    if len(sys.argv) > 1:
        show(house, sys.argv[1])
        return 0
    problems = list(check(house))
    print("\n".join(problems) if problems else f"{len(house.modules)} modules import what they may")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
