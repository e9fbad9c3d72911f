"""Run an example at one site. Site 2 dies once, and the others slow down until it is back."""

import os
import runpy
import signal
import sys
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_pre_hook

from offbeat.real.loop import DistributedOptimizer

example, period = Path(sys.argv[1]), int(sys.argv[2])
killed, restarted, rejoined = (Path("..", name) for name in ("killed", "restarted", "rejoined"))


def before_step(optimizer, *_):
    if not isinstance(optimizer, DistributedOptimizer):
        return
    rounds = optimizer.completed_steps / period
    if optimizer.rank == 2 and killed.exists():
        rejoined.touch()
    elif optimizer.rank == 2 and rounds > 1.2:
        killed.touch()
        for pid in (os.getppid(), os.getpid()):  # Its torchrun too.
            os.kill(pid, signal.SIGKILL)
    elif rounds > 2.2 and not rejoined.exists():
        # On a slow machine, the job must not end before site 2 is back.
        seconds_per_round = 100 if not restarted.exists() else 4 if rounds < 4.2 else 30
        time.sleep(seconds_per_round / period)


if killed.exists():
    restarted.touch()
register_optimizer_step_pre_hook(before_step)
sys.path.insert(0, str(example.parent))
sys.argv = [str(example), *sys.argv[3:]]
runpy.run_path(str(example), run_name="__main__")
