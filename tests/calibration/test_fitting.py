"""Measurements of known machines and links recover their settings."""

from itertools import combinations

import numpy as np
import pytest

from offbeat.calibration import Calibration, links
from offbeat.calibration.fitting import fit_compute, fit_network
from offbeat.cluster import Access, Lognormal
from offbeat.experiments.config import build, experiment_parser, parse


@pytest.fixture
def fitted(monkeypatch, tmp_path):
    """Probe links given as (sender, receiver) -> (latency, bandwidth), and load the saved file."""

    def fit(machines, link):
        def fetch(pair):
            latency, bandwidth = link(*pair)
            return lambda size: 2 * latency + (size - 1) / bandwidth

        def measure(group, name, rounds, probe, seconds):
            return {pair: probe(fetch(pair), seconds) for pairs in rounds for pair in pairs}

        monkeypatch.setattr(links, "_measure", measure)
        settings, notes = fit_network(machines, *links.measure_links(None, machines, 1.0))
        settings["workers"] = sum(map(len, machines))
        Calibration(settings=settings, source="A test.", notes=notes).save(tmp_path / "c.yaml")
        parser = experiment_parser("offbeat")
        options = ["--method=AsyncSGD", f"--cluster={tmp_path}/c.yaml"]
        return build(parser, parse(parser, options)).cluster, " ".join(notes)

    return fit


def test_fit_compute_recovers_mean_spread_and_stragglers():
    rng, compute = np.random.default_rng(0), Lognormal(seconds=0.2, sigma=0.3)
    times = {rank: slow * compute.sample(rng, 4000) for rank, slow in enumerate([1, 3, 1, 1])}
    found = fit_compute(times)
    assert (found["compute"].seconds, found["compute"].sigma) == pytest.approx((0.2, 0.3), rel=0.02)
    assert found["slow"] == pytest.approx({1: 3}, rel=0.02)
    assert "slow" not in fit_compute({rank: compute.sample(rng, 10) for rank in range(8)})
    assert fit_compute({0: [0.5]}) == {"compute": Lognormal(seconds=0.5, sigma=0)}


@pytest.mark.parametrize("machines", [[[0, 1, 2]], [[0], [1]], [[k] for k in range(7)]])
@pytest.mark.parametrize("link", [(1e-5, 1e10), (0.08, 1e6)])
def test_fit_network_gives_a_uniform_cluster_for_equal_links(fitted, machines, link):
    cluster, _ = fitted(machines, lambda a, b: link)
    assert cluster.uniform
    assert (cluster.latency, cluster.bandwidth) == link


def test_a_slow_upload_is_attributed_to_its_machine(fitted):
    cluster, _ = fitted([[k] for k in range(5)], lambda a, b: (1e-4, 1e6 if a == 3 else 1e8))
    assert (cluster.bandwidth, cluster.access) == (1e8, {3: Access(up=1e6)})


def test_fit_network_makes_sites_of_machines_with_several_workers(fitted):
    cluster, _ = fitted([[0, 2], [1, 3]], lambda a, b: (1e-4, 1e8) if (a - b) % 2 else (1e-5, 1e10))
    assert [site.nodes for site in cluster.sites] == [(1, 3)]
    assert (cluster.latency, cluster.bandwidth) == (1e-5, 1e10)
    assert (cluster.backbone.latency, cluster.backbone.bandwidth) == (9e-5, 1e8)


@pytest.mark.parametrize("each", [1, 4])
def test_fit_network_makes_sites_of_distant_regions(fitted, each):
    def link(a, b):
        a, b = a // each, b // each
        return (1e-6, 1e11) if a == b else (1e-4, 1e9) if a // 3 == b // 3 else (0.0301, 1e7)

    cluster, notes = fitted([range(k * each, (k + 1) * each) for k in range(5)], link)
    assert [site.nodes for site in cluster.sites] == [tuple(range(3 * each, 5 * each))]
    assert (cluster.latency, cluster.bandwidth) == (1e-4, 1e9 / each)
    assert (cluster.backbone.latency, cluster.backbone.bandwidth) == (0.03, 1e7)
    assert ("equal share" in notes) == (each > 1)


def test_fit_network_notes_that_one_worker_has_no_links_to_measure(fitted):
    assert "no links to measure" in fitted([[0]], None)[1]


@pytest.mark.parametrize("count", [1, 2, 5, 8])
def test_all_pairs_schedules_every_pair_once_and_no_rank_twice_in_a_round(count):
    rounds = links.all_pairs(range(count))
    assert sorted(p for pairs in rounds for p in pairs) == list(combinations(range(count), 2))
    assert all(len({r for pair in pairs for r in pair}) == 2 * len(pairs) for pairs in rounds)
