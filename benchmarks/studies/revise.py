"""Run the revised design of a built-in study, and publish it. See README.md in this folder.

    python benchmarks/studies/revise.py run NAME DIRECTORY
    python -m benchmarks.studies.revise publish NAME DIRECTORY

Only the parts that differ from the catalog's design are run. The others keep their committed rows.
"""

import json
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from offbeat.cli import main as offbeat
from offbeat.studies import Study, load_results, load_study
from offbeat.studies.adapting.parts import prerequisites
from offbeat.studies.budget_rule import PUBLISHED_AS_COMPLETED, is_in_step
from offbeat.studies.design import design_digest
from offbeat.studies.measures import Measurements
from offbeat.studies.saved import MANIFEST, save_results
from offbeat.studies.schema import CATALOG

HERE = Path(__file__).parent


def changed_parts(old: Study, new: Study) -> list[str]:
    """Return the parts of `new` whose design differs, and those that depend on them."""

    def design(study: Study, name: str) -> str:
        return design_digest(study.model_copy(update={"parts": {name: study.parts[name]}}))

    changed = {n for n in new.parts if n not in old.parts or design(old, n) != design(new, n)}
    while more := {n for n in new.parts if prerequisites(new, n) & changed} - changed:
        changed |= more
    return [name for name in new.parts if name in changed]


def record_releases(merged: Path, old: Path, new: Path, kept: list[str]) -> None:
    """Give the merged manifest the versions of the new runs, and the release of each kept part."""
    manifest, before, after = (
        json.loads((folder / MANIFEST).read_text(encoding="utf-8")) for folder in (merged, old, new)
    )
    manifest["versions"] = after["versions"]
    earlier = before.get("kept_parts", {})
    manifest["kept_parts"] = {p: earlier.get(p, before["versions"]["offbeat"]) for p in kept}
    (merged / MANIFEST).write_text(json.dumps(manifest, indent=1), encoding="utf-8")


def publish(path: Path, parts: list[str], directory: str) -> None:
    """Combine new and committed rows, move the design into the catalog, and write the pages."""
    from website import studies as pages

    study, name = load_study(path), path.stem
    old, new = load_results(name), load_results(load_study(path, parts=parts), directory)
    if new.failures:
        sys.exit(f"{len(new.failures)} runs in {directory} failed; run the study there again")
    data, searches = Measurements(study), []
    for part in study.parts:
        source = new if part in new.study.parts else old
        searches += [search for search in source.searches if search.part == part]
        for run in source.data.all_runs():
            if run.cell.part == part:
                data.add(run)
    kept = [part for part in study.parts if part not in new.study.parts]
    seconds = new.cpu_seconds + old.cpu_seconds * bool(kept)
    with tempfile.TemporaryDirectory() as folder:
        merged = replace(new, study=study, data=data, searches=searches, cpu_seconds=seconds)
        save_results(replace(merged, directory=Path(folder)))
        record_releases(Path(folder), old.directory, new.directory, kept)
        load_results(study, folder)  # Fails before anything is replaced.
        path.replace(CATALOG / path.name)
        pages.main([f"{name}={folder}"])


if __name__ == "__main__":
    if len(sys.argv) < 4 or sys.argv[1] not in ("run", "publish"):
        sys.exit(__doc__)
    action, name, directory, *options = sys.argv[1:]
    path = HERE / f"{name}.yaml"
    parts = changed_parts(load_study(name), load_study(path))
    if action == "publish":
        publish(path, parts, directory)
    else:
        # Outside the catalog, every study would have the default rules.
        rule = "completed" if name in PUBLISHED_AS_COMPLETED else "begun"
        options = ["--budget.counts", rule, "--out", directory, *options]
        if not is_in_step(load_study(name), Path(directory)):
            options += ["--evaluate_in_step", "false"]
        sys.argv[1:] = ["study", str(path), "--part", ",".join(parts), *options]
        sys.exit(offbeat())
