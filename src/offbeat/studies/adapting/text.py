"""Render the Jinja templates in a study's question, claims, titles and captions.

This keeps the text true when the user changes the variables, the problem or the selected parts.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from jinja2 import StrictUndefined, TemplateError
from jinja2.sandbox import SandboxedEnvironment

from ...util.notices import say
from ..cells import canonical_name, mapping_in, parse_if_number
from ..expressions import substitute
from ..formatting import problem_text
from ..schema import Settings, Study


def _format_number(value: Any) -> Any:
    if type(value) not in (int, float):
        return value
    if float(value).is_integer():
        return f"{value:,.0f}"
    return np.format_float_positional(value, precision=6, fractional=False, trim="-")


# The unlikely `comment_start_string` turns off Jinja's comments, so that "{#" is plain text.
_JINJA = SandboxedEnvironment(
    undefined=StrictUndefined, finalize=_format_number, comment_start_string="\0"
)


def render_study_text(study: Study) -> Study:
    """Render the templates in the study's text. Notes that become empty are dropped.

    Published values apply only to the built-in problem, so they are dropped if it is overridden.
    """
    built_in = "problem" not in study.overrides
    contexts = {name: _context(study, name) for name in (None, *study.parts)}

    def render_fields(section: Any, part: Any, *fields: str, **updates: Any) -> Any:
        """Copy a section with its `fields` rendered in the context of `part`, and `updates` set."""
        # Tolerate an unknown part, which validation reports with its place in the file.
        context = contexts.get(str(part), contexts[None])
        texts = {name: _render(getattr(section, name), context) for name in fields}
        return section.model_copy(update=texts | updates)

    first = next(iter(study.parts))
    return render_fields(
        study,
        None,
        "question",
        "description",
        notes=[text for note in study.notes if (text := _render(note, contexts[None]))],
        parts={name: render_fields(part, name, "title") for name, part in study.parts.items()},
        claims=[
            render_fields(claim, claim.of.get("part", first), "claim", "otherwise")
            for claim in study.claims
        ],
        figures={
            name: render_fields(
                figure,
                figure.of.get("part", first),
                "title",
                "caption",
                published=figure.published if built_in else None,
            )
            for name, figure in study.figures.items()
        },
        published=study.published if built_in else [],
    )


def _context(study: Study, part: str | None) -> Settings:
    """Return the template variables for the text of a part, or of the whole study."""
    # Later layers win. The whole study's text prefers its own settings, then the earliest part's.
    if part is None:
        layers = [*(each.settings for each in reversed(study.parts.values())), study.settings]
    else:
        layers = [study.settings, study.parts[part].settings]
    variables = {k: v for layer in layers for k, v in mapping_in(layer, "let").items()}
    variables = {
        name: parse_if_number(value) for name, value in (variables | study.variables).items()
    }
    settings = {
        canonical_name(k): v for layer in (*layers, study.overrides) for k, v in layer.items()
    }
    user_problem = study.overrides.get("problem")

    def setting(name: str) -> Any:
        return parse_if_number(substitute(settings[canonical_name(name)], variables, set()))

    def has(*names: str) -> bool:
        return not study.parts.keys().isdisjoint(names)

    def problem(default: str) -> str:
        return default if user_problem is None else problem_text(study.overrides)

    functions = {"has": has, "setting": setting, "problem": problem}
    return {"built_in": user_problem is None, **functions, **variables}


def _render(text: str, context: Settings) -> str:
    if "{{" not in text and "{%" not in text:
        return text
    try:
        return " ".join(_JINJA.from_string(text).render(context).split())
    except (TemplateError, ArithmeticError, KeyError, TypeError, ValueError) as error:
        # A file may contain these braces as plain text.
        say(f"cannot fill in {text!r:.60}, which is shown as written: {error}")
        return text
