"""Make up for what differs between shells: quotes, `~` and the encoding of the output."""

from __future__ import annotations

import codecs
import io
import os
import re
import sys
from collections.abc import Sequence

_ERROR_HANDLER = "offbeat.replace"


def with_home_expanded(options: Sequence[str]) -> list[str]:
    """Expand `~` in paths, which cmd never does, and bash does not do after `=`.

    Settings with dotted names stay as they are, because saved comparisons record them as given.
    """
    expanded: list[str] = []
    for previous, option in zip(["", *options], options, strict=False):
        name, value = previous, option
        if option.startswith("--"):
            name, _, value = option.partition("=")
        is_path = re.match(r"~[/\\]", value) or (name, value) == ("--out", "~")
        if is_path and not re.fullmatch(r"--\w+\.[\w.]+", name):
            expanded.append(option.removesuffix(value) + os.path.expanduser(value))
        else:
            expanded.append(option)
    return expanded


def quoting_advice(options: Sequence[str]) -> str:
    """Return advice to add to an error if an argument still has its single quotes, or else ""."""
    if any(re.match(r"(--[\w.-]+=)?'", option) for option in options):
        return " (an argument still has its single quotes; use double quotes instead)"
    return ""


def tolerate_any_output() -> None:
    """Make stdout print "?" for a character that its encoding lacks, instead of raising."""
    if not isinstance(sys.stdout, io.TextIOWrapper):
        return
    errors, is_unicode = sys.stdout.errors, sys.stdout.encoding == "utf-8"
    if errors == "strict" or (errors == "surrogateescape" and not is_unicode):
        codecs.register_error(_ERROR_HANDLER, _escape_or_replace)
        sys.stdout.reconfigure(errors=_ERROR_HANDLER)


def _escape_or_replace(error: UnicodeError) -> tuple[str | bytes, int]:
    try:  # This restores the bytes of a file name that could not be decoded.
        return codecs.lookup_error("surrogateescape")(error)
    except UnicodeError:
        return codecs.replace_errors(error)
