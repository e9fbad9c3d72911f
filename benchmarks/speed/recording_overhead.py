"""The accuracy and the overhead of `offbeat launch --out`, on examples/gpt_ddp.py.

    python -m benchmarks.speed.recording_overhead --text input.txt

It compares the loss gaps that `offbeat compare --script` reports with those of the final
consensus models, and measures the CPU time that recording adds to a step.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch

import offbeat
from benchmarks.common import options
from offbeat.experimental.script_comparison.jobs import smooth_losses
from offbeat.methods import LocalSGD
from offbeat.real.loop.monitoring.monitor import Monitor

SCRIPT = Path(__file__).parents[2] / "examples" / "gpt_ddp.py"
METHODS = ("AllReduceSGD", "LocalSGD(local_steps=20)", "DiLoCo(local_steps=20)", "SGP")
WORKERS, LENGTH = 4, 32


def losses(method: str, text: Path, steps: int, folder: Path) -> list[float]:
    """Return the recorded loss, and the consensus model's on training and on held-out text."""
    ranks = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={WORKERS}"]
    own = [f"--method={method}", f"--out={folder}", f"--save-consensus={folder / 'model.pt'}"]
    script = [str(SCRIPT), f"--text={text}", f"--steps={steps}"]
    command = [sys.executable, "-m", "offbeat", "launch", *ranks, *own, *script]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=1800)
    characters = torch.frombuffer(bytearray(text.read_bytes()), dtype=torch.uint8)
    alphabet, data = characters.unique(return_inverse=True)
    model = runpy.run_path(str(SCRIPT))["GPT"](len(alphabet), LENGTH, 64, 2)
    model.load_state_dict(torch.load(folder / "model.pt"))
    with torch.no_grad():
        train, held_out = data.tensor_split([len(data) * 9 // 10])
        parts = train.unfold(0, LENGTH + 1, 9 * LENGTH), held_out.unfold(0, LENGTH + 1, LENGTH)
        recorded = smooth_losses(offbeat.load_run(folder).metrics)[-1].loss
        return [recorded, *(model(part).item() for part in parts)]


def overhead(steps: int, folder: Path) -> tuple[float, float]:
    """Return the seconds per step, and those spent on recording in all threads of rank 0."""
    model = runpy.run_path(str(SCRIPT))["GPT"](65, LENGTH, 64, 2)
    adam, spent = torch.optim.AdamW(model.parameters()), [0.0]

    def timed(function):
        def wrapper(*args, **kwargs):
            start = time.thread_time()
            function(*args, **kwargs)
            spent[0] += time.thread_time() - start

        return wrapper

    for name in ("_after_backward", "on_step", "_run"):
        setattr(Monitor, name, timed(getattr(Monitor, name)))
    with offbeat.distribute(model, adam, method=LocalSGD(), out=folder) as optimizer:
        monitor = optimizer._monitor
        monitor._is_sampling, monitor._followed_id = True, 0  # As if there were other workers.
        monitor.follow(adam)
        start = time.thread_time()
        for _ in range(steps):
            for windows in torch.randint(65, (2, 8, LENGTH + 1)):
                (model(windows) / 2).backward()
            optimizer.step()
            optimizer.zero_grad()
        seconds = time.thread_time() - start
    return seconds / steps, spent[0] / steps


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--text", type=Path, required=True, help="such as Tiny Shakespeare")
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    steps, figures = 20 if asked.quick else 400, {}
    with tempfile.TemporaryDirectory() as folder:
        for method in METHODS:
            figures[method] = losses(method, asked.text, steps, Path(folder, method))
        step, added = overhead(steps, Path(folder, "overhead"))
    print("\n| Method | Reported gap | On training text | On held-out text |\n|---|---|---|---|")
    for method in METHODS[1:]:
        gaps = (a - b for a, b in zip(figures[method], figures[METHODS[0]], strict=True))
        print(f"| {method} | {' | '.join(f'{gap:.3f}' for gap in gaps)} |")
    print(f"\nRecording takes {added * 1e3:.2f} of {step * 1e3:.1f} ms, {added / step:.1%}.")
    options.write(figures | {"step_seconds": step, "added_seconds": added}, asked.out)


if __name__ == "__main__":
    main()
