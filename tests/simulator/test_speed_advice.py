"""The workers of a pool do not repeat a notice."""

import io
from contextlib import redirect_stderr

import pytest

from offbeat.system.parallel import parallel_map
from offbeat.util.notices import say_once


def say_in_a_new_process(text):
    say_once.cache_clear()
    with redirect_stderr(io.StringIO()) as printed:
        say_once(text)
    return printed.getvalue()


@pytest.mark.slow
def test_the_workers_of_a_pool_give_advice_once():
    with parallel_map(2) as mapped:
        printed = "".join(mapped(say_in_a_new_process, ["some advice"] * 4))
    assert printed == "offbeat: some advice\n"
