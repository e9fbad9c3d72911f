"""Labels of any length become folder names."""

import offbeat
from offbeat.grid.cell_names import cell_name
from offbeat.methods import SGD
from offbeat.testing import small_experiment
from offbeat.util.labels import file_name


def test_only_a_name_that_does_not_fit_is_shortened():
    assert file_name("a" * 249) == "a" * 249
    names = [file_name("a" * 125 + middle + "a" * 124) for middle in "bc"]
    names += [file_name("\u5b66" * 84), cell_name({"method": "\u5b66" * 150})]
    assert len(set(names)) == 4
    assert all(len(name.encode()) <= 249 for name in names)


def test_a_comparison_with_long_labels_grows_and_is_read_back(tmp_path):
    # The last label fits only without a seed.
    labels = ["a" * 150 + "b" + "a" * 150, "a" * 301, "a" * 245]
    methods, experiment = dict.fromkeys(labels, SGD()), small_experiment(SGD(), steps=2)
    for seeds in ([0], [0, 1]):
        options = {"rates": [0.01, 0.1], "extend": 0, "seeds": seeds, "directory": tmp_path}
        offbeat.compare_methods(methods, experiment, **options)
    saved = offbeat.compare_runs(tmp_path).runs
    assert {label: len(runs) for label, runs in saved.items()} == dict.fromkeys(labels, 2)
