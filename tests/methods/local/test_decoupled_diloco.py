import pytest
import torch

from offbeat.cluster import Cluster, Constant, Fault
from offbeat.experiments.experiment import Budget
from offbeat.methods import DecoupledDiLoCo, DiLoCo, decoupled_diloco
from offbeat.methods.decoupled_diloco import merge
from offbeat.simulator.simulation import Simulation
from offbeat.testing import simulated, small_experiment
from offbeat.testing.elastic import unreliable_cluster


def experiment(method, seconds, **cluster):
    cluster = Cluster(workers=3, compute=Constant(), **cluster)
    return small_experiment(method, cluster=cluster, budget=Budget(seconds=seconds))


@pytest.fixture
def merges(monkeypatch):
    """The sorted weights of each merge, divided by the squared batch size."""
    seen = []

    def recorded(changes, weights, **options):
        seen.append(sorted(weight / 4**2 for weight in weights))
        return merge(changes, weights, **options)

    monkeypatch.setattr(decoupled_diloco, "merge", recorded)
    return seen


def test_mean_and_radial_merging_match_their_formulas():
    changes = torch.tensor([[7.0, 0.0], [0.0, 14.0]])
    assert merge(changes, [3, 4], radial=False).tolist() == pytest.approx([3, 8])
    assert merge(changes, [3, 4], radial=True).tolist() == pytest.approx([11 * 0.6, 11 * 0.8])
    assert merge(0 * changes, [3, 4], radial=True).tolist() == [0, 0]


def test_the_first_outer_step_of_a_full_quorum_matches_diloco():
    shared = {"local_steps": 4, "outer_momentum": 0.9}
    method = DecoupledDiLoCo(fragments=1, quorum=3, merging="mean", **shared)
    ours, expected = (simulated(experiment(m, 0.045)).vector for m in (method, DiLoCo(**shared)))
    assert expected.norm() > 0
    torch.testing.assert_close(ours, expected)


@pytest.mark.parametrize(
    ("settings", "weights"),
    [
        ({"grace": 0}, [4]),
        ({"grace": 0, "quorum": 2}, [4, 4]),
        ({"grace": 0.9}, [2, 4, 4]),
        ({"grace": 0.9, "overlap": 0}, [4]),
        ({"quorum": 3}, [4, 8, 9]),
    ],
)
def test_quorum_and_grace_window_determine_which_workers_enter_the_first_merge(
    settings, weights, merges
):
    method = DecoupledDiLoCo(local_steps=4, fragments=1, **settings)
    run = simulated(experiment(method, 0.1, slow={1: 1.1, 2: 2.3}))
    assert merges[0] == weights
    assert set(run.trace.waits["node"]) <= {3}


def test_each_fragment_is_merged_once_per_period(merges):
    simulated(experiment(DecoupledDiLoCo(local_steps=7, fragments=3), 0.285))
    assert len(merges) == 4 * 3


@pytest.mark.slow
def test_merging_continues_after_membership_faults():
    for seed in range(15):
        cluster, reliable = unreliable_cluster(seed)
        if reliable is None or cluster.bandwidth < 1e5:
            continue
        end = max([0, *(f.at for f in cluster.faults), *(o.until for o in cluster.outages)])
        method, budget = DecoupledDiLoCo(local_steps=2, quorum=2), Budget(seconds=end + 0.5)
        trace = simulated(small_experiment(method, cluster=cluster, budget=budget)).trace
        updates = trace.messages[trace.messages["kind"] == trace.kind("FragmentUpdate")]
        assert updates["sent_ns"].max() / 1e9 > end + 0.2, seed


def test_losing_the_server_is_an_error():
    crash = Fault(kind="crash", rank=3, at=0.05)
    assert "server 3" in Simulation(experiment(DecoupledDiLoCo(), 1, faults=(crash,))).run().error


@pytest.mark.parametrize(
    ("name", "value"),
    [("servers", 2), ("fragments", 9), ("quorum", 4), ("grace", 1)],
)
def test_invalid_settings_are_rejected(name, value):
    with pytest.raises(ValueError, match=f"{name} is {value}; it must be"):
        DecoupledDiLoCo(**{name: value}).validate(3)
