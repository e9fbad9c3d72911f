"""A schedule that shows where in a run its optimizers are."""

from offbeat.schedule import Schedule


class _Recording(Schedule):
    def __init__(self):
        self.asked = []

    def factor(self, samples):
        self.asked.append(samples)
        return 1.0


def recording_schedule(monkeypatch):
    """Return a constant schedule whose `asked` lists the sample counts that optimizers pass.

    This turns off the simulator's checks for a negative rate, which also read the schedule.
    """
    for check in (
        "simulation.check_schedule",
        "simulation.require_no_negative_rate",
        "result.schedule_length_notes",
    ):
        monkeypatch.setattr(f"offbeat.simulator.{check}", lambda *_: [])
    return _Recording()
