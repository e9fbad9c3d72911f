"""Check all relations on the programs FIRST to LAST, and print each failure with its traits."""

import argparse
from collections import Counter

from .checking import check, needed_traits
from .relations import ALL
from .traits import draw


def main():
    by_name = {relation.__name__: relation for relation in ALL}
    parser = argparse.ArgumentParser("python -m tests.programs", description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    parser.add_argument("--only", nargs="+", choices=by_name, default=list(by_name))
    options = parser.parse_args()
    relations = [by_name[name] for name in options.only]
    counts, reduced = Counter(), set()
    for number in range(options.first, options.last + 1):
        program = draw(number)
        for outcome in check(program, relations):
            counts[outcome.relation, outcome.verdict] += 1
            if outcome.verdict == "failed":
                print(f"program {number}, {outcome.relation}: {outcome.message}", flush=True)
                if outcome.kind not in reduced:
                    reduced.add(outcome.kind)
                    print("  it needs", needed_traits(program, relations, outcome), flush=True)
    for (relation, verdict), count in sorted(counts.items()):
        print(f"{relation:12} {verdict:9} {count:5}")
    return int(bool(reduced))


if __name__ == "__main__":
    raise SystemExit(main())
