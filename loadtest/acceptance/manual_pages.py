"""Reads the manual's pages: code blocks, test markers, `hayloft` commands and links.

Markers are HTML comments on lines of their own, so readers don't see them:

    <!-- test: COMMANDS -->     shell commands that the test runs at this point, to set something up or check a result
    <!-- effect: CHECK -->      directly before a shell block: a check that must fail before the block, and pass after it
    <!-- not run: REASON -->    directly before a shell block that cannot run in the sandbox

Every other `sh` block is run. The latest block in another language is the file `$BLOCK` for later markers.
A command whose comment begins with `on MACHINE` is typed at that machine's terminal (`manual/terminal.py`), and one with
`on lyon and nantes` at both.
"""

import pathlib
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

# A block in any other language is an error, so that a shell block cannot escape the test as `bash` or `console`.
DATA_LANGUAGES = {"caddyfile", "crontab", "ini", "json", "nginx", "php", "text", "toml", "yaml"}
PROGRAMS = {"hayloft", "hayloft-gateway", "hayloft-storage"}

ELEMENT = re.compile(
    r"^(?P<indent> *)(?P<fence>```+|~~~+)(?P<language>[^\n]*)\n(?P<code>.*?)^ *(?P=fence) *$|<!--(?P<comment>.*?)-->",
    re.MULTILINE | re.DOTALL,
)

ON_MACHINE = re.compile(r"\s# on (\w+(?: and \w+)*)\b[^\n]*\n\Z")


class PageError(Exception):
    """A page has a block or marker that the test would not cover."""


@dataclass(frozen=True)
class Block:
    line: int
    language: str
    text: str
    not_run: str | None = None
    effects: tuple[str, ...] = ()


def blocks(page: str) -> list[Block]:
    """The page's code blocks in order. A `test:` marker counts as a shell block."""
    found: list[Block] = []
    effects: list[str] = []
    reason, end = None, 0
    for match in ELEMENT.finditer(page):
        line = page.count("\n", 0, match.start()) + 1
        kind, _, text = (part.strip() for part in (match["comment"] or "").partition(":"))
        may_follow = match["language"] == "sh" or (effects and kind == "effect")
        if (reason or effects) and (not may_follow or page[end : match.start()].strip()):
            raise PageError(f"line {line}: a `not run` or `effect` marker must stand directly before an `sh` block")
        end = match.end()
        if match["fence"]:
            if match["language"] not in {"sh", *DATA_LANGUAGES}:
                raise PageError(f"line {line}: the block's language must be `sh` or one of {sorted(DATA_LANGUAGES)}")
            code = re.sub(rf"(?m)^{match['indent']}", "", match["code"])
            found.append(Block(line + 1, match["language"], code, reason, tuple(effects)))
            reason, effects = None, []
        elif kind == "test" and text:
            found.append(Block(line, "sh", text + "\n"))
        elif kind == "effect" and text:
            effects.append(text)
        elif kind == "not run" and text:
            reason = text
        else:
            raise PageError(f"line {line}: a comment must be `test: COMMANDS`, `effect: CHECK` or `not run: REASON`")
    if reason or effects:
        raise PageError("the last `not run` or `effect` marker has no block")
    if stray := re.search(r"```|~~~|(?<=\n\n)(?: {4}|\t)\S.*", prose(page)):
        raise PageError(f"code outside a closed fence: {stray[0]}")
    return found


def prose(page: str) -> str:
    return ELEMENT.sub("", page)


def commands(block: Block) -> Iterator[tuple[int, str]]:
    """The complete shell commands of a block, with their line numbers."""
    pending, start = "", block.line
    for number, line in enumerate(block.text.splitlines(keepends=True), block.line):
        if not pending and (not line.strip() or line.startswith("#")):
            continue
        start = start if pending else number
        pending += line
        # Bash only warns about an unfinished here-document, and accepts a trailing backslash.
        syntax = subprocess.run(["bash", "-n"], input=pending, capture_output=True, text=True)
        if syntax.returncode == 0 and not syntax.stderr and not pending.endswith("\\\n"):
            yield start, pending
            pending = ""
    if pending:
        raise PageError(f"line {start}: incomplete or invalid shell command")


def announce(name: str, line: int, text: str) -> str:
    return f"echo == ${{SECONDS}}s {shlex.quote(f'{name}:{line}: {text.strip()}')}"


def block_script(name: str, block: Block) -> Iterator[str]:
    for number, command in commands(block):
        # Past the recording, so that no check of the output can match the command itself.
        yield announce(name, number, command) + (" >&8" if block.effects else "")
        if machine := ON_MACHINE.search(command):
            line = shlex.quote(command[: machine.start()])
            command = "".join(f"typed {host} {line}\n" for host in machine[1].split(" and "))
        # `set -e` alone ignores a failure on the left of `&&`.
        yield command + "(exit $?)"


def effect_script(name: str, block: Block) -> Iterator[str]:
    """Runs the block between the two rounds of its checks. Its output is in the file `$OUTPUT` for the second."""
    yield ': >"$OUTPUT"'
    for check in block.effects:
        yield announce(name, block.line, f"must fail before the step: {check}")
        yield f"lacks_effect {shlex.quote(check)}"
    yield "record_output"
    yield from block_script(name, block)
    yield "stop_recording"
    for check in block.effects:
        yield announce(name, block.line, f"must pass after the step: {check}")
        yield f"has_effect {shlex.quote(check)}"


def script(name: str, page: str) -> str:
    """A Bash script that runs the page and stops at the first command that fails."""
    lines = []
    for block in blocks(page):
        if block.language != "sh":
            lines.append(f'printf %s {shlex.quote(block.text)} > "$BLOCK"')
        elif not block.not_run:
            lines += effect_script(name, block) if block.effects else block_script(name, block)
    return "\n".join(lines) + "\n"


def numbered_steps(page: str) -> Iterator[tuple[str, int, str]]:
    """The section's anchor, the number and the commands of each list item that has a shell block."""
    for match in ELEMENT.finditer(page):
        if match["language"] == "sh" and match["indent"]:
            before = page[: match.start()]
            number = re.findall(r"(?m)^(\d+)\. ", prose(before))[-1]
            yield anchor(headings(before)[-1]), int(number), re.sub(rf"(?m)^{match['indent']}", "", match["code"])


def section(page: str, heading: str) -> str:
    """The text from this heading to the next one of any level. Earlier lines are left empty, to keep the line numbers."""
    outline = ELEMENT.sub(lambda match: re.sub(r".", " ", match[0]), page)
    found = re.search(rf"(?ms)^#+ {re.escape(heading)}$.*?(?=^#|\Z)", outline)
    if not found:
        raise PageError(f"the page has no heading {heading!r}")
    return "\n" * page.count("\n", 0, found.start()) + page[found.start() : found.end()]


def hayloft_calls(command: str) -> Iterator[list[str]]:
    """The words of each call of a Hayloft program in a shell command, without redirections."""
    lexer = shlex.shlex(command.replace("\\\n", " "), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    call: list[str] = []
    previous = ""
    for word in [*lexer, ";"]:
        if word and not word.strip("();<>|&"):
            if call:
                yield call[:-1] if word[0] in "<>" and call[-1] == "2" else call
            call = []
        elif call:
            call.append(word)
        elif word in PROGRAMS and (not previous.strip("();|&") or "=" in previous or previous in {"sudo", "hayloft"}):
            # After the options of `docker run`, it is the image.
            call = [] if "docker run" in command else [word]
        elif "$(" in word:
            yield from hayloft_calls(word[word.index("$(") + 1 :])
        previous = word


def inline_calls(page: str) -> Iterator[list[str]]:
    """The calls of Hayloft programs in the page's running text and tables."""
    for span in re.findall(r"`([^`]+)`", prose(page)):
        if re.search(r"\bhayloft\S* ", span):
            yield from hayloft_calls(span)


def links(page: str) -> Iterator[tuple[str, str]]:
    """The path and anchor of each relative link."""
    for target in re.findall(r'\]\(([^)\s]+)(?: "[^"]*")?\)', prose(page)):
        if "://" not in target:
            path, _, fragment = target.partition("#")
            yield path, fragment


def headings(page: str) -> list[str]:
    return re.findall(r"(?m)^#+ (.*)$", prose(page))


def anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def anchors(path: pathlib.Path) -> set[str]:
    return set(map(anchor, headings(path.read_text())))
