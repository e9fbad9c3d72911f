"""The hooks that select and skip tests, tried on a small suite of their own."""

import pytest

from tests.support import selection

SKIPPING = """
import pytest

@pytest.mark.skip(reason="needs a GPU")
def test_known(): ...

def test_unknown():
    pytest.skip("the moon is full")
"""


@pytest.fixture
def run(pytester):
    pytester.makeini("[pytest]\nmarkers =\n slow\n linux")
    return lambda *options: pytester.inline_run("-p", "tests.support.selection", *options)


def test_a_skip_for_an_unknown_reason_fails_only_with_known_skips_only(pytester, run):
    pytester.makepyfile(test_one=SKIPPING, test_two="import pytest; pytest.importorskip('absent')")
    run().assertoutcome(skipped=3)
    run("--known-skips-only", "--continue-on-collection-errors").assertoutcome(skipped=1, failed=2)


@pytest.mark.slow
def test_a_failure_is_printed_before_a_run_is_cut_off(pytester, pytestconfig, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    pytester.makepyfile("import os\ndef test_a(): assert 1 == 2\ndef test_b(): os._exit(1)")
    result = pytester.runpytest_subprocess(
        "-q", "-p", "tests.support.selection", "--print-failures"
    )
    result.stdout.fnmatch_lines(["FAILED *::test_a", "*assert 1 == 2"])


@pytest.mark.slow
def test_a_slow_module_is_not_imported_by_the_quick_tests(pytester, run):
    pytester.makepyfile(
        test_quick="def test_quick(): ...",
        test_slow="import pytest, absent\npytestmark = pytest.mark.slow",
    )
    run("-m", "not slow").assertoutcome(passed=1)
    run("-m", "slow").assertoutcome(failed=1)


@pytest.mark.parametrize(("is_linux", "passed", "skipped"), [(True, 3, 0), (False, 1, 1)])
def test_only_linux_runs_marked_tests_and_imports_listed_folders(
    is_linux, passed, skipped, pytester, run, monkeypatch
):
    monkeypatch.setattr(selection, "is_linux", lambda: is_linux)
    monkeypatch.setattr(selection, "LINUX_ONLY", ["listed"])
    marked = "import pytest\n@pytest.mark.linux\ndef test_marked(): ...\ndef test_plain(): ..."
    listed = f"assert {is_linux}\ndef test_listed(): ..."
    pytester.makepyfile(**{"tests/test_mixed": marked, "tests/listed/test_listed": listed})
    run().assertoutcome(passed=passed, skipped=skipped)


def test_the_paths_that_need_linux_exist(request):
    tests = request.config.rootpath / "tests"
    assert not [name for name in selection.LINUX_ONLY if not (tests / name).exists()]
