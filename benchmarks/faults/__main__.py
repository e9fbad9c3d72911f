"""Fault injection: kill, pause and interrupt real runs, and fill their disk.

    python -m benchmarks.faults
    python -m benchmarks.faults --parts workers --only ADPSGD --runs 20 --seed 0

Each part trains on Digits, with four workers except for `launch`:

    workers     kill a worker of a fault-tolerant method at a random await; the run must finish
                and replay bitwise identically
    servers     kill a server; the run must fail with an error that names it
    lossless    the same for a worker of a method that does not tolerate node failure
    recoveries  the same with checkpoints; the run must recover
    joins       the killed worker rejoins
    elastic     with min_workers, kill a worker, which restarts and gets a peer's state; the run
                must finish and replay, and the survivors must resume within a round plus a second
    churn       the same with three external kills at random times, and with checkpoints
    storms      kill two processes externally, including during restarts and joins
    endings     the same near the end of a time budget
    pauses      suspend processes briefly; the result must be unaffected
    interrupts  send Ctrl-C at a random time
    launchers   kill the launcher, then resume
    torchruns   kill a rank under torchrun, which restarts all ranks
    disk        run on a small tmpfs, if one can be mounted
    launch      kill, pause and preempt a DDP script under `offbeat launch`, on two machines in
                network namespaces; it must finish within 5% of the loss without faults

`disk` and `launch` need root. In `launch`, the first machine hosts torchrun's rendezvous, so it is
never lost alone, and no restart may go back further than the last checkpoint. Each of its
recoveries imports PyTorch again, so pass `--deadline 300` on a busy machine.

After a rollback or a pause, a synchronous method with the same workers must match an undisturbed
run. A run that cannot continue must name the lost process within 10 seconds. No run may leak a
process, shared memory, a socket or an open file. Metrics may omit the last 0.25 seconds of a killed
worker's samples.

A kill at a random time mostly lands in a gradient computation, so most parts kill at a chosen
await: `gradient`, `recv`, `sleep`, `round`, `collective` or `task`. To reproduce a kill, pass its
printed location. This kills node 2 at its 40th receive:

    OFFBEAT_CHAOS=2:recv:40 offbeat run --method ADPSGD --workers 4

`tests/collectives/test_elastic_schedules.py` tests `min_workers` under simulated faults.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

from benchmarks.common import options
from offbeat.real.processes.coordination.processes import run_processes
from offbeat.testing.observed import DEADLINE_SECONDS
from tests.support.leaks import adopt_orphans

from .commands import interrupts, launchers, torchruns
from .disks import disk
from .elastic import churn, elastic
from .kills import endings, joins, recoveries, servers, storms, without, workers
from .launches import launch, summary
from .outcomes import Outcome, Settings, experiment, table
from .pauses import pauses

PARTS: dict[str, Callable[[Settings], Iterator[Outcome]]] = {
    "workers": workers,
    "servers": servers,
    "lossless": without,
    "recoveries": recoveries,
    "joins": joins,
    "elastic": elastic,
    "churn": churn,
    "storms": storms,
    "endings": endings,
    "pauses": pauses,
    "interrupts": interrupts,
    "launchers": launchers,
    "torchruns": torchruns,
    "disk": disk,
    "launch": launch,
}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.prog = f"python -m {__package__}"
    parser.add_argument("--parts", nargs="*", choices=list(PARTS), default=list(PARTS))
    parser.add_argument("--only", nargs="*", metavar="METHOD")
    parser.add_argument("--runs", type=int, default=20, help="runs per method (default: 20)")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--deadline", type=float, default=DEADLINE_SECONDS, help="timeout per run, in seconds"
    )
    parser.add_argument(
        "--out", type=options.out_file, help="JSON file for the results of all runs"
    )
    parser.add_argument(
        "--resume", action="store_true", help="keep the finished jobs of `launch` in --out"
    )
    args = parser.parse_args(arguments)
    if args.resume and args.out is None:
        parser.error("--resume needs --out")
    rows = json.loads(args.out.read_text()) if args.resume and args.out.exists() else []
    settings = Settings(
        only=None if args.only is None else tuple(args.only),
        runs=args.runs,
        seed=args.seed,
        deadline=args.deadline,
        earlier=tuple(Outcome(**row) for row in rows),
    )
    # A background job of a shell ignores Ctrl-C, and its children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    adopt_orphans()
    # Start the fork server now, so that it does not count as a leak.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        run_processes(experiment("ADPSGD"), Path(folder))
    outcomes: list[Outcome] = []
    for part in args.parts:
        for outcome in PARTS[part](settings):
            outcomes.append(outcome)
            print(
                f"{'WRONG' if outcome.wrong else 'ok':5} {outcome.part} {outcome.method} "
                f"{outcome.what}{'' if outcome.done else ' (not reached)'} "
                f"{outcome.seconds:.1f} s {'; '.join(outcome.wrong)}",
                flush=True,
            )
            if args.out is not None:
                kept = [*outcomes, *(each for each in settings.earlier if each not in outcomes)]
                args.out.write_text(json.dumps([*map(asdict, kept)], indent=1) + "\n")
    print(table(outcomes), *summary(outcomes), sep="\n")
    return int(any(outcome.wrong for outcome in outcomes))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up, as after Ctrl-C.
    sys.exit(main())
