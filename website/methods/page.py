"""The page of each method."""

import inspect
import re
from pathlib import Path

from offbeat import Method
from offbeat.methods import METHODS, AllReduceSGD
from offbeat.methods.capabilities import untuned_note
from offbeat.methods.names import ALIASES
from offbeat.util.citation import citations
from offbeat.util.labels import label

from ..markup import fenced, literal, markdown_rows
from . import docstrings, results, support
from .notation import mathml, with_symbols
from .simulations import SETUP, shortened
from .timelines import timeline

REFERENCE = "../reference/methods.md"
LINKING_PAGES = ("concepts.md", "reference/methods.md", "how-to/which-method.md")
"""In these pages, the name of a method links to its page."""
GUIDES = ("Federated learning", "Outer settings", "Compression", "Gossip on slow links")
"""Sections of docs/reference/methods.md. A method's page links to those that mention it."""
EXAMPLE = """\
from functools import partial
import offbeat
import torch

run = offbeat.simulate(
    offbeat.methods.{name}(),
    cluster=offbeat.Cluster(workers=16, slow={{3: 4.0}}),
    optimizer=partial(torch.optim.SGD, lr={lr}),
    budget=offbeat.Budget(samples=60_000),
)
print(f"{{run.metrics[-1].accuracy:.1%}} after {{run.seconds:.2f}} virtual seconds")"""


def sentence(text: str) -> str:
    """Typeset the symbols in `text`, and capitalize it if it begins with a word."""
    text = with_symbols(text)
    return text[:1].upper() + text[1:] if re.match(r"[a-z]+[ ,]", text) else text


def rule_section(method: type[Method]) -> list[str]:
    rows = [
        f"<div markdown='span'>{with_symbols(when)}</div>\n"
        f"<div>{''.join(mathml(statement, 'block') for statement in statements)}</div>\n"
        for when, statements in docstrings.rule(method)
    ]
    return [
        "## Update rule",
        f"<div class='rule' markdown>\n{''.join(rows)}</div>",
        f"See the [notation]({REFERENCE}#notation).\n{{.note}}",
        *map(with_symbols, docstrings.description(method)),
    ]


def timeline_section(method: Method) -> list[str]:
    name, shown = type(method).__name__, shortened(method)
    caption = SETUP if shown == method else f"`{label(shown)}` on {SETUP}"
    if 'class="number' in timeline({"": method}):
        caption += (
            " Numbers mark updates, with their largest [staleness](../concepts.md#staleness)."
        )
    return [
        "## Timeline",
        f"![When each worker of {name} computes, waits and sends]({name}.svg)",
        f"{caption}\n{{.note}}",
    ]


def examples(name: str) -> tuple[str, str]:
    """Return a command and a program that repeat a method's run on Digits."""
    lr = results.on_digits(name)["Learning rate"].rstrip("*")
    command = (
        f"offbeat simulate --method {name} --optimizer.lr {lr} \\\n"
        "    --cluster.slow '{3: 4}' --budget.samples 60000"
    )
    return command, EXAMPLE.format(name=name, lr=lr)


def usage_section(method: Method) -> list[str]:
    name = type(method).__name__
    command, program = examples(name)
    parts = [
        "## Usage",
        "Simulate 16 workers on the bundled handwritten digits, with one worker four times slower:",
        fenced(command, "sh"),
        fenced(program, "python"),
    ]
    if support.in_launch(method) == "Yes":
        parts.append("Train with [your own DDP script](../experimental/launch.md):")
        spec = f"'{name}(outer_lr=1.0, outer_momentum=0.7)'" if untuned_note(method) else name
        parts.append(fenced(f"offbeat launch --nproc-per-node 4 --method {spec} train.py", "sh"))
    return parts


def settings_section(method: Method) -> list[str]:
    parts = []
    for name, text in docstrings.settings(type(method)).items():
        value = getattr(method, name)
        parts.append(f"`{name}={None if value is None else label(value)}`\n:   {sentence(text)}")
    if guides := [
        f"[{title.lower()}]({REFERENCE}#{title.lower().replace(' ', '-')})"
        for title in GUIDES
        if f"`{type(method).__name__}`" in results.sections()[title]
    ]:
        parts.append(f"See also {' and '.join(guides)}.")
    return ["## Settings", *parts] if parts else []


def support_section(method: Method) -> list[str]:
    rows = [
        ["[`simulate`](../commands/simulate.md)", "Yes"],
        ["[`run`](../commands/run.md)", support.in_run(method)],
        ["[`launch`](../experimental/launch.md) and `distribute`", support.in_launch(method)],
        ["[`min_workers`](../experimental/elastic.md)", support.min_workers(method)],
        ["Tolerates worker failure", support.after_failure(method)],
        ["[NCCL](../reference/accelerators.md)", support.nccl(method)],
    ]
    return [
        "## Where it runs",
        markdown_rows(["Feature", "Supported"], rows),
        f"These are for the default settings. See the [conditions and the other methods]"
        f"({REFERENCE}#where-each-method-runs).\n{{.note}}",
    ]


def results_section(name: str) -> list[str]:
    names = list(dict.fromkeys([name, AllReduceSGD.__name__]))
    rows = [
        [column, *(literal(results.on_digits(n)[column]) or "-" for n in names)]
        for column in results.on_digits(name)
    ]
    parts = [
        "## Results",
        "These are the results of the [example](#usage), on one seed with a tuned learning rate. "
        f"Differences of a point or two can be noise. See the [setup and all methods]"
        f"(../{results.DIGITS}).",
        markdown_rows(["", *names], rows),
    ]
    if rows[0][1].endswith("*"):
        parts.append("\\* The edge of the learning rate grid.\n{.note}")
    if studies := results.studies_of(name):
        parts.append("These studies run the method over several seeds:")
        parts.append("\n".join(f"- [{literal(q)}](../studies/{s}.md)" for s, q in studies.items()))
    return parts


def paper_section(method: type[Method]) -> list[str]:
    parts = ["## Paper"]
    for paper in citations(method):
        title = f"[{literal(paper.title)}]({docstrings.link(paper)})"
        parts.append(f"{paper.authors}, {title}, {literal(paper.where)}.")
    if differences := docstrings.labeled(method, "Differences"):
        parts.append(f"**Differences from the paper.** {sentence(differences)}")
    return parts


def source_section(method: type[Method]) -> list[str]:
    path = Path("src", *method.__module__.split(".")).with_suffix(".py")
    code = re.sub(r'    r?""".*?"""\n+', "", inspect.getsource(method), count=1, flags=re.DOTALL)
    return [
        "## Source {data-search-exclude}",
        with_symbols(f"Roles: {docstrings.labeled(method, 'Roles')}"),
        fenced(code, "python"),
        f"See all of [`{path.name}`](../source/{path.as_posix()}.md).",
    ]


def method_page(name: str) -> str:
    method = METHODS[name]
    facts = [method.family.capitalize(), "synchronous" if method.synchronous else ""]
    if aliases := [alias for alias, known in ALIASES.items() if known == name]:
        facts.append(f"also called {' or '.join(aliases)}")
    facts += [f"[{paper.short}]({docstrings.link(paper)})" for paper in citations(method)]
    parts = [
        f"# {name}",
        sentence(docstrings.summary(method).removeprefix(f"{name}: ")),
        f"{' · '.join(filter(None, facts))}\n{{.note}}",
        *rule_section(method),
        *timeline_section(method()),
        *usage_section(method()),
        *settings_section(method()),
        *support_section(method()),
        *results_section(name),
        *paper_section(method),
        *source_section(method),
    ]
    return "\n\n".join(parts)


def add_methods(pages: dict[str, str]) -> list[str]:
    """Add each method's page and timeline to `pages`, and return their navigation items."""
    families: dict[str, list[str]] = {}
    for name, method in METHODS.items():
        pages[f"methods/{name}.md"] = method_page(name)
        pages[f"methods/{name}.svg"] = timeline({"": method()})
        families.setdefault(method.family, []).append(f"    - [{name}](methods/{name}.md)")
    code = rf"`({'|'.join(METHODS)})(?:\([^`]*\))?`"
    for page in LINKING_PAGES:
        # In the repository, the list of methods links to their source files.
        text = re.sub(rf"\[({code})\]\([^)]*\.py\.md\)", r"\1", pages[page])
        folder = "../" * page.count("/") + "methods"
        pages[page] = re.sub(rf"(?<!\[){code}(?!\])", rf"[\g<0>]({folder}/\1.md)", text)
    return [line for name, items in families.items() for line in [f"- {name.capitalize()}", *items]]
