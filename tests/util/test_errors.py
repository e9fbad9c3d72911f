import pytest

from offbeat.util.errors import place_of


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_error_location_skips_packages_installed_in_another_environment(folder):
    fail = eval(compile("lambda: 1 / 0", f"/other/{folder}/package/core.py", "eval"))
    with pytest.raises(ZeroDivisionError) as raised:
        fail()
    assert place_of(raised.value).startswith(" (test_errors.py:")
