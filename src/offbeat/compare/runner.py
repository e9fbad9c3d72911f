"""Train the trials and final runs that a comparison lacks, and keep its directory readable."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

from ..grid.executor import Execution, Executor, NotSaved
from ..grid.store import Store
from ..grid.tasks import Task
from ..results.ranking.results import Comparison
from ..util.progress import Counter, count_runs, say_cost
from .contest import Contest
from .storage.directory import ComparisonDirectory, open_comparison


def run_contest(
    contest: Contest,
    remembered: dict[str, Any],
    execution: Execution,
    progress: Callable[[str], None] | bool | None,
) -> Comparison:
    """Return the result of a contest that has not begun, or its finished part if interrupted."""
    plan = contest.plan
    with ExitStack() as stack:
        runner = None
        try:
            directory = None
            if plan.directory is not None:
                opened = open_comparison(plan, contest.manifest(), remembered)
                directory = stack.enter_context(opened)
                contest = replace(contest, plan=directory.plan, directory=directory)
            advance = stack.enter_context(count_runs(progress, "compare", 0))
            store = Store(None) if directory is None else directory.store
            executor = stack.enter_context(Executor(execution, store, advance))
            runner = _Runner(contest, executor, directory, advance)
            runner.begin(is_quiet=progress is False)
            runner.train()
        except KeyboardInterrupt:
            if runner is None:
                return contest.result(interrupted=True)
            return runner.finish(interrupted=True)
        return runner.finish(interrupted=False)


class _Runner:
    def __init__(
        self,
        contest: Contest,
        executor: Executor,
        directory: ComparisonDirectory | None,
        advance: Callable[[str], None],
    ) -> None:
        self._contest = contest
        self._executor = executor
        self._directory = directory
        self._counter = advance if isinstance(advance, Counter) else None
        self._is_shown = False
        """Whether the directory has accepted this call."""

    def begin(self, *, is_quiet: bool) -> None:
        """Check the saved runs, and say what is left to train."""
        saved = self._saved_part()
        if self._directory is not None and not self._directory.check(self._executor):
            saved = self._saved_part()
        store = self._executor.store
        planned, most = saved.missing_runs(screens=self._executor.execution.early_stopping)
        if most and not (is_quiet and self._directory is None):
            difference = self._directory.difference() if self._directory else ""
            say_cost("compare", store.loaded, planned, most, difference)
        if self._counter is not None:
            self._counter.saved = store.loaded
        self._expect(store.loaded + planned)
        self._show(saved)

    def train(self) -> None:
        """Run the trials, and then the final runs, again if a walk lowers its rate."""
        contest, executor = self._contest, self._executor
        contest.tune(list(contest.plan.entries), self._run_trials)
        self._expect(contest.trial_count + len(contest.finals))
        done = set[Task[Any]]()
        while finals := [t for t in contest.load_finals(executor.store.load) if t not in done]:
            self._show(contest)
            done.update(finals)
            self._expect(contest.trial_count + len(done))
            list(executor.run(finals))

    def finish(self, *, interrupted: bool) -> Comparison:
        """Return the result so far, and write its tables."""
        contest = self._contest
        if self._is_shown and contest.undecided:
            contest = self._saved_part()  # The rows that have all of their trials have a result.
        contest.load_finals(self._executor.store.load)
        comparison = contest.result(interrupted=interrupted)
        if self._directory is not None and self._is_shown:
            self._show(contest)
            self._directory.write_tables(comparison)
        return comparison

    def _saved_part(self) -> Contest:
        """Repeat each row's search as far as its trials are saved, and load its final runs."""
        saved = replace(self._contest)
        for name in saved.plan.entries:
            with suppress(NotSaved):
                saved.tune([name], self._executor.saved_trials())
        saved.load_finals(self._executor.store.load)
        return saved

    def _show(self, contest: Contest) -> None:
        if self._directory is None:
            return
        if self._directory.show(self._executor, contest.finals):
            self._directory.write_tables(contest.result(interrupted=True))
        self._is_shown = True

    def _run_trials(self, tasks: Sequence[Any]) -> Any:
        self._expect(self._contest.planned_runs(tasks))
        return self._executor.run_trials(tasks)

    def _expect(self, total: int) -> None:
        if self._counter is not None:
            self._counter.total = total
            self._counter.partly(0)
