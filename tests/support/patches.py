"""The file that lists offbeat's patches."""

from pathlib import Path

from offbeat.util import patches

PAGE = Path(__file__).parents[2] / "src/offbeat/util/patches.md"


def documented():
    """Return the text that names the attributes, by reason."""
    rows = [line.strip("| \n").split(" | ") for line in PAGE.read_text().splitlines()]
    return {row[2]: row[0] for row in rows if len(row) == 3 and row[2] != "Reason"}


def assert_active_patches_are_documented():
    rows = documented()
    for patch in patches.active():
        text = rows[patch.reason]
        assert f"{patch.name}`" in text or patch.owner.__name__ == "ProcessGroup", patch.name
