"""Quantities with units in cluster descriptions."""

import re

import pytest

from offbeat.cli.main import main
from offbeat.cluster import Access, Backbone, Cluster, Normal, Outage, Recorded
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.serialization import to_config
from offbeat.sweep.cells import grid
from offbeat.util.call_syntax import call_to_config


def experiment_of(*options):
    parser = experiment_parser("offbeat")
    return build(parser, parse(parser, ["--method", "AllReduceSGD", *options]))


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("bandwidth", "10Gbit/s", 1.25e9),
        ("bandwidth", "100 Mbps", 12.5e6),
        *[("bandwidth", text, 1.25e9) for text in ("10 Gbits/sec", "10Gbit", "10gbit")],
        *[("bandwidth", text, 125e6) for text in ("125 Mbyte/s", "125MB/sec")],
        ("bandwidth", "1.5GB/s", 1.5e9),
        ("bandwidth", "1MiB/s", 1048576.0),
        ("bandwidth", "inf", float("inf")),
        ("latency", "50ms", 0.05),
        ("latency", "100us", 1e-4),
        ("latency", "1e-1ms", 1e-4),
        ("optimizer_seconds", "2min", 120.0),
        ("parameters", "1.3B", 1_300_000_000),
        ("parameters", "4.1M", 4_100_000),
        ("parameters", 1e9, 10**9),
        ("bucket_size", "25MB", 25_000_000),
    ],
)
def test_cluster_setting_with_a_unit_equals_the_plain_number_exactly(name, text, number):
    assert repr(getattr(Cluster(**{name: text}), name)) == repr(number)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("bandwidth", "10G", "the unit 'G' is ambiguous, so write 10Gbit/s or 10GB/s"),
        ("bandwidth", "10Gb/s", "the unit 'Gb/s' is ambiguous"),
        ("bandwidth", "10gbps", "the unit 'gbps' is ambiguous"),
        ("bandwidth", "50ms", "unknown unit 'ms'"),
        ("latency", "5m", "the unit 'm' is ambiguous, so write 5ms or 5min"),
        ("latency", "1,5ms", "expected seconds"),
        ("latency", "-5ms", "must be finite and at least 0"),
        ("parameters", "4GB", "unknown unit 'GB'"),
        ("parameters", 1.3, "whole number"),
        ("parameters", "1e999", "whole number"),
        ("parameters", 0, "from 1 to 10T"),
        ("bucket_size", "25M", "write 25MB or 25MiB"),
        ("bucket_size", 25, "DDP uses 25MiB"),
        ("backward", 67, "a fraction from 0 to 1"),
        ("dtype", "bf16", "float32, bfloat16"),
        ("shapes", [[-1, -2]], "must not be negative"),
        ("average_seconds", -1, "must be finite and at least 0"),
    ],
)
def test_error_for_an_invalid_quantity_names_the_cluster_setting(name, value, error):
    with pytest.raises(ValueError, match=f"cluster.{name} .*{re.escape(error)}"):
        Cluster(**{name: value})


def test_files_options_and_sweep_axes_accept_units(tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text(
        "parameters: 1.3B\n"
        "access: {1: {up: 8Mbit/s, down: 2MB/s, latency: 14ms}}\n"
        "computes: {2: {class_path: Recorded, init_args: {seconds: [5ms, 0.1]}}}\n"
        "sites: [{name: west, nodes: [0]}]\n"
        "backbone: {latency: 50ms, bandwidth: 1Gbit/s}\n"
        "outages: [{isolated: [1], at: 1min, until: 1h}]\n"
    )
    experiment = experiment_of(
        f"--cluster={path}",
        "--cluster.bandwidth=10Gbit/s",
        "--cluster.compute=Normal(seconds=250ms, deviation='1ms')",
    )
    cluster = experiment.cluster
    assert (cluster.parameters, cluster.bandwidth) == (1_300_000_000, 1.25e9)
    assert cluster.access == {1: Access(up=1e6, down=2e6, latency=0.014)}
    assert cluster.backbone == Backbone(latency=0.05, bandwidth=125e6)
    assert cluster.outages == (Outage(isolated=(1,), at=60, until=3600),)
    assert cluster.compute == Normal(seconds=0.25, deviation=0.001)
    assert cluster.computes == {2: Recorded(seconds=(0.005, 0.1))}
    cells = grid(experiment, {"cluster.latency": ["1ms", "1s"]})
    assert [cell.config["cluster"]["latency"] for cell in cells] == [0.001, 1.0]


@pytest.mark.parametrize(
    "option",
    [
        "backbone.bandwidth=1Gb/s",
        "access={1: {up: 1G}}",
        "faults=[{kind: crash, rank: 1, at: 5m}]",
    ],
)
def test_the_command_line_reports_ambiguous_units_in_nested_settings(option, capsys):
    assert main(
        ["simulate", "--method=AsyncSGD", "--cluster=two-data-centres", f"--cluster.{option}"]
    )
    (line,) = capsys.readouterr().err.splitlines()
    assert "is ambiguous, so write" in line


def test_call_syntax_reads_quantities_with_units_as_strings_and_keeps_other_values():
    settings = call_to_config("A(a=1e-3, b='x=5ms,', c=[2.5ms, 0xff], d=E3M0, e=Conv2d)")[
        "init_args"
    ]
    assert list(settings.values()) == [1e-3, "x=5ms,", ["2.5ms", 255], "E3M0", "Conv2d"]


def test_default_timing_settings_are_not_saved():
    assert not Cluster().timed
    assert list(to_config(experiment_of().cluster))[-1] == "outages"


def test_message_passing_collectives_reject_timing_settings():
    with pytest.raises(ValueError, match=r"does not support cluster\.backward"):
        Cluster(collectives="messages", backward=0.5)


def test_a_bandwidth_that_lacks_its_unit_is_rejected_for_a_large_model():
    with pytest.raises(ValueError, match="10 bytes/s takes months"):
        Cluster(parameters="7B", bandwidth=10)
