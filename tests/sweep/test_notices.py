"""What a sweep's output says beyond its numbers."""

import offbeat
from offbeat.methods import SGD
from tests.support.sweeps import made_up_sweep


def test_omitted_cells_are_counted_and_exports_name_the_training(tmp_path, capsys):
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}
    offbeat.run_sweep(SGD(), over={"seed": [0, 1]}, directory=tmp_path, **settings)
    assert "omit" not in capsys.readouterr().err
    rows = offbeat.run_sweep(SGD(), over={"seed": [1]}, directory=tmp_path, **settings)
    assert "the tables omit 1 of the 2 saved cells" in capsys.readouterr().err
    (table,) = offbeat.export_results(rows, "latex", tmp_path / "tex")
    for text in (table.read_text(), " ".join(str(rows).split())):
        assert text.count("Optimizer: SGD. Batch size per worker: 16. Schedule: Constant.") == 1


def test_long_names_of_clusters_leave_room_for_the_axes():
    name = "Cluster(workers=%d, compute=Constant(seconds=0.06), slow={0: 0.5, 2: 8})"
    rows = made_up_sweep({"cluster": [name % n for n in range(3, 8)]}, lambda _: {"loss": 1.0})
    figure = offbeat.plot(rows, "loss")
    figure.draw_without_rendering()  # Warns if the axes collapse.
    assert figure.axes[0].get_position().height > 0.3
