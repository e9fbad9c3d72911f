"""`offbeat topologies`: its table, its drawings and its error messages."""

from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.report.topologies import properties
from offbeat.topology import TOPOLOGIES, OnePeerExponential, RandomMatching, Star

MINE = """
from dataclasses import dataclass
from offbeat.topology import Ring

@dataclass(frozen=True, kw_only=True)
class MyRing(Ring):
    pass
"""


def rows(output: str) -> dict[str, list[str]]:
    return {line.split()[0]: line.split()[1:] for line in output.splitlines()[2:] if line.strip()}


@pytest.mark.slow
def test_topologies_without_required_settings_are_listed_by_default(capsys):
    assert main(["topologies", "--workers", "6"]) == 0
    output = capsys.readouterr().out
    found = rows(output)
    with_settings = {
        "TimeVarying", "Graph", "WeightedGraph", "EdgeList", "MetropolisHastings", "SelfWeight",
    }  # fmt: skip
    assert set(TOPOLOGIES) - with_settings <= set(found)
    assert not with_settings & set(found)
    assert found["Hypercube"] == ["none"]
    assert (
        "Hypercube: Hypercube needs a power-of-two number of workers, not 6: use 4 or 8" in output
    )


def test_ring_row_shows_its_degree_diameter_mixing_rate_and_traffic(capsys):
    assert main(["topologies", "Ring", "--workers", "12", "--bytes", "500"]) == 0
    assert rows(capsys.readouterr().out)["Ring"] == [
        *("2", "6", "1", "0.911", "0.089", "24.6", "yes"),
        *("1", "kB", "12", "kB"),
    ]


def test_topologies_accept_settings_user_files_and_wrappers(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my_rings.py").write_text(MINE)
    (tmp_path / "edges.txt").write_text("0 1\n1 2\n2 3\n")
    names = [
        "Torus(rows=2)",
        "my_rings.py:MyRing",
        "MetropolisHastings(topology=Star())",
        "TimeVarying(topologies=[Ring(),Star()])",
        "EdgeList(path='edges.txt')",
        "SelfWeight(topology=Ring(),weight=0.4)",
        "Graph(edges=[(0,1),(1,2),(2,3)])",
    ]
    assert main(["topologies", *names, "--workers", "4"]) == 0
    assert set(names) <= set(rows(capsys.readouterr().out))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "suffix", "names"),
    [
        (1, "png", ["Star"]),
        (5, "svg", ["OnePeerExponential", "RandomMatching"]),
        (40, "svg", ["Torus", "RandomMatching"]),
    ],
)
def test_drawings_are_byte_for_byte_reproducible(size, suffix, names, tmp_path, capsys):
    paths = [tmp_path / f"{k}.{suffix}" for k in range(2)]
    for path in paths:
        assert main(["topologies", *names, "--workers", str(size), "--draw", str(path)]) == 0
    assert f"wrote {paths[1]}" in capsys.readouterr().out.replace("\n", "")
    assert paths[0].read_bytes() == paths[1].read_bytes()
    if suffix == "svg":
        assert "RandomMatching" in paths[0].read_text()


def test_properties_of_one_peer_exponential_star_and_random_matching_match_known_values():
    one_peer = properties(OnePeerExponential(), 16)
    assert (one_peer.contraction, one_peer.rounds_to_tenth, one_peer.period) == (0, 4, 4)
    assert one_peer.sends == (1, 16)
    star = properties(Star(), 5)
    assert (star.degree, star.diameter, star.doubly_stochastic) == ((1, 4), 2, False)
    assert star.sends == (4, 8)
    assert properties(RandomMatching(), 6).diameter is None


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--workers", "0"], "--workers is 0; it must be at least 1"),
        (["--workers", "-3"], "--workers is -3; it must be at least 1"),
        (["--workers", "abc"], "workers must be an integer, not 'abc'"),
        (["Rng"], "unknown topology Rng; did you mean Ring?"),
        (["Torus("], "cannot parse 'Torus('; expected Name or Name(setting=value)"),
        (["Torus(4)"], "cannot parse 'Torus(4)'; expected Name or Name(setting=value)"),
        (["Torus(row=4)"], "Torus has no setting 'row'; did you mean rows?"),
        (["none.py:Mine"], "cannot import Mine: file none.py does not exist"),
        (
            ["Hypercube", "--workers", "6"],
            "Hypercube needs a power-of-two number of workers, not 6",
        ),
        (["Ring", "--draw", "ring.gif"], "--draw ring.gif: the path must end in .png or .svg"),
        (
            ["Ring", "--draw", "no/ring.png"],
            f"cannot write to --draw {Path('no/ring.png')}: No such file",
        ),
        (["Ring", "--round", "1"], "--round requires --draw PATH"),
        (["SmallWorld(neighbors=3)"], "neighbors is 3: expected an even integer >= 2"),
        (["EdgeList(path='none.txt')"], "none.txt does not exist"),
    ],
    ids=" ".join,
)
def test_invalid_input_prints_a_single_error(options, text, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["topologies", *options]) == 2
    printed = capsys.readouterr()
    assert text in printed.err
    assert printed.err.count("\n") == 1
    assert printed.out == ""
    assert not list(tmp_path.iterdir())
