"""A pytest plugin that puts each test into one tier, and plans which tests share a process. `--tier` runs one tier."""

import pathlib

import pytest

# Files whose tests need no root, and nothing but requirements-basic.txt.
BASIC = """
    access access_paths admin beside boto3 checksums conditions conformance k2v
    malformed ownership quotas settings signatures
""".split()
# Files and tests that build foreign SDKs, or run for minutes. All that is in neither list is in the merge tier.
RELEASE = [
    "acme",
    "homes",
    "k2v_client",
    "sdks::go_sdks",
    "sdks::java_sdk_2",
    "sdks::javascript_sdk_3",
]
# The files that take longest or wait most. They go first, so that no core is idle at the end.
LONGEST = """
    encryption coding disks alerts origin_hostile setup replica_recovery lost_blocks console_machines access_matrix
    notifications machines failures witness providers
""".split()


def short_name(path: pathlib.Path) -> str:
    return path.stem.removeprefix("test_")


def tier_of(test: pytest.Function) -> str:
    file = short_name(test.path)
    if file in RELEASE or f"{file}::{test.originalname.removeprefix('test_')}" in RELEASE:
        return "release"
    return "basic" if file in BASIC else "merge"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["basic", "merge", "release"], help="run only the tests of this tier")


def pytest_ignore_collect(collection_path: pathlib.Path, config: pytest.Config) -> bool | None:
    """The basic tier cannot import the other files, because it lacks their packages."""
    is_other = collection_path.name.startswith("test_") and short_name(collection_path) not in BASIC
    return True if config.option.tier == "basic" and is_other else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    items[:] = [test for test in items if config.option.tier in (None, tier_of(test))]
    places = {name: place for place, name in enumerate(LONGEST)}
    items.sort(key=lambda test: places.get(short_name(test.path), len(places)))
    for test in items:
        # A file stays in one process, so that its cluster is started once. The manual's pages share nothing.
        if "sandbox" not in test.fixturenames:
            test.add_marker(pytest.mark.xdist_group(short_name(test.path)))
