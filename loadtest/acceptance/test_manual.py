"""Runs the manual's commands as its pages print them, so that they cannot drift from the product.

Each page runs from top to bottom in a sandbox of its own (`manual/sandbox.py`), and every command must exit with 0.
`manual_pages.py` describes the markers that pages use, and `manual/*.sh` have the functions that markers call.
The guide needs containers, so `deploy/package/test_guide.py` runs it. Here its commands are only parsed.
"""

import functools
import itertools
import os
import pathlib
import re
import shutil
import subprocess
from collections.abc import Callable

import manual_pages
import proxies
import pytest
from conftest import BIN, ROOT
from manual import run
from manual_pages import PageError

DOCS = ROOT / "deploy/docs"
PAGES = [ROOT / "README.md", *sorted(DOCS.glob("*.md"))]
GUIDE = sorted(DOCS.glob("guide/*.md"))
HOUSEHOLDS = DOCS / "households.md"
REFERENCES = sorted(DOCS.glob("reference/*.md"))

Sandbox = Callable[[str], subprocess.CompletedProcess[str]]


def name(page: pathlib.Path) -> str:
    return str(page.relative_to(ROOT))


def has_commands_to_run(page: pathlib.Path) -> bool:
    try:
        return any(block.language == "sh" and not block.not_run for block in manual_pages.blocks(page.read_text()))
    except PageError:
        return True  # The page's own test reports it.


@pytest.fixture
def sandbox(tmp_path: pathlib.Path) -> Sandbox:
    if reason := run.obstacle():
        pytest.skip(reason)
    return lambda script: run.run(script, BIN, tmp_path)


def assert_succeeds(result: subprocess.CompletedProcess[str]) -> None:
    print(result.stdout)
    last_command = result.stdout.rpartition("\n== ")[2]
    assert result.returncode == 0, last_command.partition("==> /var/log/")[0]


@pytest.mark.parametrize("page", [page for page in PAGES if has_commands_to_run(page) and page != HOUSEHOLDS], ids=name)
def test_the_commands_of_a_page_succeed(page: pathlib.Path, sandbox: Sandbox) -> None:
    assert_succeeds(sandbox(manual_pages.script(name(page), page.read_text())))


@pytest.mark.usefixtures("sandbox")
def test_three_households_keep_data_in_all_homes_and_cannot_read_each_other(tmp_path: pathlib.Path) -> None:
    script = manual_pages.script(name(HOUSEHOLDS), HOUSEHOLDS.read_text()) + (run.SUPPORT / "households.sh").read_text()
    assert_succeeds(run.run(script, BIN, tmp_path, real_users=run.can_create_users()))


@pytest.mark.parametrize(("proxy", "language"), [("nginx", "nginx"), ("caddy", "caddyfile")])
def test_a_proxy_configuration_passes_signed_uploads(proxy: str, language: str, sandbox: Sandbox) -> None:
    if not shutil.which(proxy):
        pytest.skip(f"{proxy} is not installed")
    recipe = proxies.with_gateways(proxies.recipes(language)[0], [3900])
    page = f"```{language}\n{recipe}```\n<!-- test: cluster; certificate; start_{proxy}; upload_through_proxy -->\n"
    assert_succeeds(sandbox(manual_pages.script(proxy, page)))


@functools.cache
def parse(*words: str) -> subprocess.CompletedProcess[str]:
    """The parser checks all arguments before `--help`, and then prints the help instead of running the command."""
    own = words[: words.index("--")] if "--" in words else words
    # Shell variables get a value that is valid as a name, an ID and a hash.
    arguments = ["0" * 64 if word.startswith("$") else word for word in own[1:]]
    return subprocess.run([BIN / own[0], *arguments, "--help"], capture_output=True, text=True)


def missing_arguments(words: list[str]) -> list[str]:
    """What the usage line requires and the call lacks. `--help` turns the parser's own check of this off."""
    help_text = parse(*words).stdout
    usage = re.findall(r"(?m)^Usage: \S+(.*)$", help_text)[0]
    required = re.findall(r"(?<![\[<|])(--[\w-]+)", usage)
    options_with_value = set(re.findall(r"(?:(-\w), )?(--[\w-]+) <", help_text))
    takes_value = {spelling for option in options_with_value for spelling in option if spelling}
    given = [word for before, word in itertools.pairwise(words) if word[:1] != "-" and before not in takes_value]
    expected = re.sub(r"\[.*?\]\.*|<-.*>|<\w+\|-\S+>|--[\w-]+( <\S+)?|--", "", usage).split()
    return [option for option in required if option not in words] + expected[len(given) :]


def usage_errors(page: str, *, all_blocks: bool = False) -> list[str]:
    """Errors in the `hayloft` commands that are not run. Running text may name a command without its arguments."""
    complete = [
        call
        for block in manual_pages.blocks(page)
        if block.not_run or (all_blocks and block.language == "sh")
        for _, command in manual_pages.commands(block)
        for call in manual_pages.hayloft_calls(command)
    ]
    errors = []
    for call in [*complete, *manual_pages.inline_calls(page)]:
        if parse(*call).returncode != 0:
            errors.append(f"{' '.join(call)}: {parse(*call).stderr}")
        elif call in complete and (missing := missing_arguments(call)):
            errors.append(f"{' '.join(call)}: lacks {missing}")
        elif call[1:3] == ["layout", "apply"] and not {"--version", "--copies"} & set(call):
            errors.append(f"{' '.join(call)}: applies nothing without --version or --copies")
    return errors


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_commands_that_are_not_run_parse(page: pathlib.Path) -> None:
    assert usage_errors(page.read_text()) == []


def visible(page: pathlib.Path) -> str:
    return re.sub(r"(?s)<!--.*?-->", "", page.read_text())


def test_the_guide_has_at_most_eight_pages_and_8000_words() -> None:
    assert 0 < len(GUIDE) <= 8
    assert sum(len(visible(page).split()) for page in GUIDE) <= 8000


@pytest.mark.parametrize("page", GUIDE, ids=name)
def test_the_guide_has_commands_only_where_they_are_run(page: pathlib.Path) -> None:
    text = page.read_text()
    assert [block for block in manual_pages.blocks(text) if block.not_run or block.language == "text"] == []
    assert re.findall(r"`(?:hayloft|docker|aws|rclone|restic) [^`]*`|\n *\|", manual_pages.prose(text)) == []
    assert usage_errors(visible(page), all_blocks=True) == []


@pytest.mark.parametrize("page", GUIDE, ids=name)
def test_every_step_of_the_guide_has_a_checked_effect(page: pathlib.Path) -> None:
    without_tests = re.sub(r"(?s)<!-- test:.*?-->", "", page.read_text())
    assert [block.text for block in manual_pages.blocks(without_tests) if block.language == "sh" and not block.effects] == []


def test_the_readme_starts_the_container_of_the_guide() -> None:
    start = manual_pages.section(visible(DOCS / "guide/first-bucket.md"), "Start the server")
    assert "".join(block.text for block in manual_pages.blocks(start)) in visible(ROOT / "README.md")


def test_links_into_and_out_of_the_manual_resolve() -> None:
    broken = []
    manual = {*PAGES, *GUIDE, *REFERENCES}
    anchors = functools.cache(manual_pages.anchors)
    for page in {*manual, *ROOT.glob("*/README.md"), *ROOT.glob("*/docs/*.md"), *ROOT.glob("deploy/*/README.md")}:
        for path, anchor in manual_pages.links(page.read_text()):
            target = (page.parent / path).resolve() if path else page
            if not (page in manual or target in manual):
                continue
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{name(page)}: {path}#{anchor}")
    assert broken == []


def test_the_index_lists_every_page() -> None:
    listed = {path for path, _ in manual_pages.links((DOCS / "README.md").read_text())}
    assert {page.name for page in PAGES} - listed == {"README.md"}
    assert {str(page.relative_to(DOCS)) for page in GUIDE + REFERENCES} <= listed


@pytest.mark.parametrize(
    "page",
    [
        "```bash\nhayloft status\n```\n",
        "```\nhayloft status\n```\n",
        "```sh\nhayloft status\n",
        "Run:\n\n    hayloft status\n",
        "<!-- not run: -->\n```sh\nhayloft status\n```\n",
        "<!-- not run: slow -->\nText.\n```sh\nhayloft status\n```\n",
        "<!-- effect: -->\n```sh\nhayloft status\n```\n",
        "<!-- effect: true -->\nText.\n```sh\nhayloft status\n```\n",
        "<!-- effect: true -->\n<!-- test: true -->\n```sh\nhayloft status\n```\n",
        "<!-- effect: true -->\n<!-- not run: slow -->\n```sh\nhayloft status\n```\n",
        "```sh\nhayloft status\n```\n<!-- effect: true -->\n",
        "<!-- skip -->\n```sh\nhayloft status\n```\n",
        "```sh\nhayloft status 'open\n```\n",
    ],
)
def test_a_block_cannot_escape_the_test(page: str) -> None:
    with pytest.raises(PageError):
        manual_pages.script("page", page)


@pytest.mark.parametrize(
    "command",
    [
        "hayloft stats-of-nothing",
        "hayloft layout apply",
        "hayloft node replace old --apply",
        "hayloft bucket allow photos --read",
        "sudo -u hayloft hayloft-storage accept-disk --config storage.toml",
        "true && NAME=value hayloft health --no-such-flag > log",
        'echo "$(hayloft key info)"',
    ],
)
def test_a_wrong_command_is_found_without_running_it(command: str) -> None:
    assert len(usage_errors(f"<!-- not run: example -->\n```sh\n{command}\n```\n")) == 1


@pytest.mark.parametrize("command", ["false", "false && true", "false|cat", "x=$(false)", "false; true", "false # on paris"])
def test_a_failing_command_fails_its_page(command: str, sandbox: Sandbox) -> None:
    result = sandbox(manual_pages.script("page", f"```sh\necho first\n{command}\necho last\n```\n"))
    assert result.returncode == 1
    assert "first" in result.stdout.split()
    assert "last" not in result.stdout.split()


@pytest.mark.parametrize(
    ("check", "step", "failure"),
    [
        ("test -e made", "touch made", None),
        ("test -e made", "(sleep 0.5; touch made) &", None),
        ("printed 'one two'", "printf 'one\\n  two\\n' >&2", None),
        ('test "$NAME" = set', "NAME=set", None),
        ("test -e made", "true", "must pass after the step"),
        ("test -e made; test -e other", "touch other", "must pass after the step"),
        ("printed earlier", "true", "must pass after the step"),
        ("test -e /run", "touch made", "must fail before the step"),
        ("test -e made", "touch made; false", "touch made; false"),
    ],
)
def test_an_effect_must_be_absent_before_its_step_and_present_after_it(
    check: str, step: str, failure: str | None, sandbox: Sandbox
) -> None:
    earlier = "<!-- effect: printed earlier -->\n```sh\necho earlier\n```\n"
    patience = f"<!-- test: EVENTUALLY_SECONDS={1 if failure else 30} -->\n"
    page = f"{earlier}{patience}<!-- effect: {check} -->\n```sh\n{step}\n```\n"
    result = sandbox(manual_pages.script("page", page))
    assert result.returncode == (1 if failure else 0), result.stdout
    assert (failure or "must pass after the step") in result.stdout.rpartition("\n== ")[2]


def test_the_sandbox_is_cut_off_from_the_host(sandbox: Sandbox, tmp_path: pathlib.Path) -> None:
    script = f"""
        mkdir -p {tmp_path}
        touch {tmp_path}/written
        for path in /usr /etc/ssl /proc/sys/kernel/hostname "$REPOSITORY"; do fails test -w "$path"; done
        test "$(readlink /proc/self/ns/net)" != "{os.readlink("/proc/self/ns/net")}"
        test "$(wc -l </proc/net/route)" -le 1
        test $$ = 1
    """
    assert_succeeds(sandbox(script))
    assert not (tmp_path / "written").exists()
