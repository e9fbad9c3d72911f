"""Pytest hooks for the `slow` and `linux` markers, and for how CI treats skips and failures."""

import re

import pytest

from offbeat.system.platforms import is_linux

# The `linux` marker for whole folders and modules of tests/. Other systems do not import them.
LINUX_ONLY = (
    "experimental",
    "integrations",
    "real/host/test_process_groups.py",
    "real/loop",
    "real/rendezvous",
    "real/transport/shm",
    "real/transport/test_egress.py",
    "real/transport/test_outages.py",
    "real/transport/wire/test_handshake_tls.py",
    "real/transport/wire/test_streams.py",
    "support/test_namespaces.py",
    "system/test_linux.py",
    "system/test_signals.py",
)
KNOWN_SKIPS = (
    r"needs (a GPU|two GPUs)",
    r"OFFBEAT_DATA is not set",
    r"decent-dp is not installed",
    r"`tc .*` failed",  # The kernel lacks a queueing discipline, such as netem.
    r"mounting a small tmpfs is not permitted",
    r"this user may not lock memory",
    r"a processor that rounds once",
    r"needs Python 3.15",
    r"TorchScript was removed",
)
SLOW_MODULE = re.compile(r"^pytestmark = (\[\s*)?pytest\.mark\.slow\b", re.MULTILINE)


def pytest_addoption(parser):
    parser.addoption(
        "--known-skips-only",
        action="store_true",
        help="Fail a test that is skipped for a reason that is not in KNOWN_SKIPS.",
    )
    parser.addoption(
        "--print-failures",
        action="store_true",
        help="Print each failure as it happens, so that a run which is cut off still names it.",
    )


def pytest_configure(config):
    if config.getoption("--print-failures") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailurePrinter(config))


class FailurePrinter:
    def __init__(self, config):
        self._config = config

    def pytest_runtest_logreport(self, report):
        if report.failed:
            terminal = self._config.get_terminal_writer()
            terminal.write(f"\nFAILED {report.nodeid}\n{report.longreprtext}\n", flush=True)


def is_linux_only(path, config):
    return any(path.is_relative_to(config.rootpath / "tests" / name) for name in LINUX_ONLY)


def pytest_ignore_collect(collection_path, config):
    """Do not import modules only to deselect them. Some import large or missing packages."""
    if not is_linux() and is_linux_only(collection_path, config):
        return True
    if config.option.markexpr == "not slow" and collection_path.match("test_*.py"):
        return bool(SLOW_MODULE.search(collection_path.read_text(encoding="utf-8"))) or None
    return None


def pytest_itemcollected(item):
    if not is_linux() and (
        item.get_closest_marker("linux") or is_linux_only(item.path, item.config)
    ):
        item.add_marker(pytest.mark.skip(reason="needs Linux"))


def fail_unknown_skip(report, config):
    if (
        report.skipped
        and config.getoption("--known-skips-only")
        and not hasattr(report, "wasxfail")
    ):
        reason = report.longrepr[-1]
        if not any(re.search(known, reason) for known in KNOWN_SKIPS):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nThis reason is not in KNOWN_SKIPS of {__name__}."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_unknown_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return fail_unknown_skip((yield), collector.config)
