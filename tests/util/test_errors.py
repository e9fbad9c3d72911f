import pytest

from offbeat.util.errors import user_code_location


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_error_location_skips_packages_installed_in_another_environment(folder):
    fail = eval(compile("lambda: 1 / 0", f"/other/{folder}/package/core.py", "eval"))
    with pytest.raises(ZeroDivisionError) as raised:
        fail()
    assert user_code_location(raised.value).startswith(" (test_errors.py:")
