"""A pytest plugin that fails every unexpected skip in CI, so that a missing tool cannot silently drop tests."""

import os
from collections.abc import Generator

import pytest

# Parts of the reasons of tests that have a command of their own, or depend on the kernel.
EXPECTED = ("deploy/scripts/test.sh", "loadtest/stores.sh", "IPv6 loopback", "remount a busy tmpfs")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if os.environ.get("CI") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if not any(part in reason for part in EXPECTED):
            report.outcome, report.longrepr = "failed", f"an unexpected skip in CI: {reason}"
    return report
