"""Check the generated API reference."""

import re

import griffe
import pytest

import offbeat
from tests.docs.pages import ROOT
from website import api, defaults, reference


def handwritten() -> dict[str, str]:
    names = ("reference/api.md", "reference/method-api.md")
    return {name: (ROOT / "docs" / name).read_text() for name in names}


def test_reference_starts_with_the_entry_points_and_describes_each_name_once():
    pages = handwritten()
    titles = re.findall(r"\[(.*?)\]", "".join(api.add_api(pages)))
    assert titles[:3] == ["simulate", "compare", "Sweeps"]
    described = re.findall(r"^::: (\S+)", "\n".join(pages.values()), re.MULTILINE)
    assert len(described) == len(set(described))
    for name in set(offbeat.__all__) - set(api.UNLISTED):
        assert f"offbeat.{name}" in described or not api.is_definition(getattr(offbeat, name))


def test_the_committed_lists_of_names_and_commands_are_current():
    files = reference.committed_files()
    stale = [path.name for path, text in files.items() if path.read_text("utf-8") != text]
    assert not stale, "run `python -m website.reference`"
    listed = "".join(files.values())
    for name in set(offbeat.__all__) - set(api.UNLISTED):
        assert f"[`offbeat.{name}`]" in listed or not api.is_definition(getattr(offbeat, name))


def test_an_export_without_a_page_fails_the_build(monkeypatch):
    monkeypatch.setattr(offbeat, "__all__", [*offbeat.__all__, "brand_new"])
    with pytest.raises(SystemExit, match="add brand_new to a page"):
        api.add_api(handwritten())


def test_documented_cluster_defaults_with_units_equal_the_real_defaults():
    assert offbeat.Cluster(**defaults.WITH_UNITS) == offbeat.Cluster()


def test_defaults_are_shown_as_literals():
    code = "LIMIT = 1.5\nSIZE = 1 << 4\ndef f(a=dict[K, V](), b=LIMIT, c=SIZE, d=Default(16)): ..."
    extensions = griffe.load_extensions(defaults.ReadableDefaults)
    with griffe.temporary_visited_package("m", {"__init__.py": code}, extensions=extensions) as m:
        assert [str(p.default) for p in m["f"].parameters] == ["{}", "1.5", "SIZE", "16"]
