"""Fault-injection runs of methods with `min_workers`, and the checks of their journals."""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from offbeat.collectives.elastic import COORDINATOR, Verdict
from offbeat.engine.causes import Kind
from offbeat.engine.clock import SECOND
from offbeat.engine.recording.journal import read_journal
from offbeat.engine.recording.verdicts import Incarnation, read_incarnations
from offbeat.testing.observed import ObservedRun, wrong_with_samples


class Commit(NamedTuple):
    time: int
    verdict: Verdict


def commits(process: Incarnation) -> list[Commit]:
    """Return the reductions that a process applied, in a run that was not resumed."""
    read = (
        Commit(time, process.verdicts[sequence])
        for _, (kind, source, sequence), time in read_journal(process.journal)
        if kind in (Kind.MESSAGE, Kind.MESSAGE_NOW) and source == COORDINATOR
    )
    return [commit for commit in read if commit.verdict.accepted and commit.verdict.tag[0] >= 0]


@dataclass(frozen=True, kw_only=True, eq=False)
class ElasticRun(ObservedRun):
    """A run that must end with all ranks training, although workers were killed."""

    @property
    def kills(self) -> int:
        return sum("SIGKILL" in note for note in self.run.notes)

    @property
    def struck(self) -> bool:
        return self.kills > 0

    def processes(self) -> list[Incarnation]:
        ranks = range(self.run.experiment.cluster.workers)
        return [process for rank in ranks for process in read_incarnations(self.journals, rank)]

    def wrong(self) -> list[str]:
        found = self.wrong_with_result()
        members: dict[tuple[int, int], tuple[int, ...]] = {}
        for process in self.processes():
            verdicts = [commit.verdict for commit in commits(process)]
            if len({verdict.tag for verdict in verdicts}) < len(verdicts):
                found.append(f"{process.journal.stem} applied a reduction twice")
            if any(members.setdefault(v.tag, v.members) != v.members for v in verdicts):
                found.append(f"{process.journal.stem} disagrees on the members of a reduction")
        last = members[max(members, key=lambda tag: tag[1])] if members else ()
        if len(last) < self.run.experiment.cluster.workers:
            found.append(f"only workers {last} took part in the last reduction")
        return found + [note for note in self.run.notes if "rolled back" in note]

    def wrong_with_budget(self) -> list[str]:
        return wrong_with_samples(self.run, lost=self.kills)

    def round_seconds(self) -> float:
        """Return the median time between two reductions."""
        pairs = (pair for process in self.processes() for pair in pairwise(commits(process)))
        return statistics.median(b.time - a.time for a, b in pairs) / SECOND

    def resumption_seconds(self) -> float:
        """Return the longest time from detecting a loss to applying a reduction without it."""
        delays: list[int] = []
        for process in self.processes():
            applied = commits(process)
            for _, (kind, peer, _), detected in read_journal(process.journal):
                if kind is Kind.DEPARTURE:
                    later = [t for t, v in applied if t >= detected and peer not in v.members]
                    delays += [time - detected for time in later[:1]]
        return max(delays) / SECOND
