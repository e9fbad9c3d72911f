"""State that a node holds between rounds."""

from collections.abc import Mapping

from offbeat.engine.node_state import capture, read_state, restore
from offbeat.experiments.experiment import Experiment
from offbeat.simulator.simulation import Simulation


class Held(Simulation):
    """A simulation whose workers stop before round `at_round`, and that runs until idle."""

    def __init__(self, experiment: Experiment, at_round: int, saved: Mapping[int, bytes] = {}):
        super().__init__(experiment)
        self.at_round, self.saved = at_round, saved

    def next_round(self, task):
        return task.node.round < self.at_round and super().next_round(task)

    def carry(self) -> dict[int, bytes]:
        for rank in [*self.setup.workers, *self.setup.servers]:
            self._place(rank, self.setup.initial)
            if self.saved:
                restore(self.scheduler, read_state(self.saved[rank]))
        for node in self.nodes:
            self.scheduler.begin(node)
        self.scheduler.drain()
        while self.step():
            pass
        return {node.rank: capture(self.scheduler, node.rank) for node in self.nodes}
