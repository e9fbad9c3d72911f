"""What a function reads and writes, in the same terms on every supported Python.

This reads bytecode, because the source of a notebook's or an edited file's function may be missing
or may differ from what runs.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import takewhile
from types import CodeType
from typing import Any, NamedTuple

from . import known


class Unproved(Exception):
    """Names a construct that the proof does not accept, and its place."""

    def __init__(self, construct: str, place: str) -> None:
        super().__init__(f"{construct} in {place}")


class Step(NamedTuple):
    """An instruction, by its kind in `known.INSTRUCTIONS`."""

    kind: str
    argument: Any = None
    place: str = ""


class Read(NamedTuple):
    """An expression such as `self.config.width`, whose `source` is "variable", "global" or "super".

    If it `is_consumed`, the next instruction calls it, indexes it, loops over it or computes with
    it, and so no write can get hold of it.
    """

    source: str
    name: str
    attributes: tuple[str, ...]
    is_consumed: bool
    place: str


@dataclass
class Summary:
    """All that one code object can do outside its own frame."""

    reads: list[Read] = field(default_factory=list[Read])
    attributes: list[Step] = field(default_factory=list[Step])
    """The attributes that it reads from the results of other expressions."""
    writes: list[Step] = field(default_factory=list[Step])
    """The keys of `known.WRITES` that it applies to values that it may not have created."""
    assignments: list[Step] = field(default_factory=list[Step])
    """Its assignments to variables, which may be those of an enclosing function."""


@lru_cache(maxsize=512)
def summarize(code: CodeType) -> Summary:
    """Return the summary of `code` without its nested functions, or raise `Unproved`."""
    steps = list(_steps(code))
    own = _own_variables(code, steps)

    def is_own(step: Step, kind: str) -> bool:
        return step.kind == kind and step.argument in own

    summary = Summary()
    index = 0
    while index < len(steps):
        step = steps[index]
        length = 1
        if step.kind in ("variable", "global"):
            read, length = _read(steps[index:])
            if not is_own(step, "variable"):
                summary.reads.append(read)
            else:  # Any method of the call's own list is harmless, but not `items.__class__`.
                summary.attributes += [
                    Step("attribute", name, step.place)
                    for name in read.attributes
                    if name not in known.WRITES
                ]
        elif step.kind == "attribute":
            summary.attributes.append(step)
        elif step.kind == "assign":
            summary.assignments.append(step)
        elif step.kind == "augment" and not is_own(steps[index + 1], "assign"):
            summary.writes.append(step._replace(argument="|=" if step.argument == "|=" else "+="))
        elif step.kind in ("set item", "set slice"):
            has_key = step.kind == "set item" and steps[index - 1].kind in ("constant", "variable")
            if not (has_key and is_own(steps[index - 2], "variable")):
                summary.writes.append(step._replace(argument="[...] ="))
        elif step.kind == "handler" and steps[index + 1].kind != "exit with":
            raise Unproved("`try`", step.place)  # It could hide the errors by which `vmap` refuses.
        elif step.kind == "super attribute":
            raise Unproved("`super` of another object", step.place)
        index += length
    return summary


def _steps(code: CodeType) -> Iterator[Step]:
    """Translate the instructions of this Python's compiler."""
    cells = (*code.co_cellvars, *code.co_freevars)
    line = code.co_firstlineno
    for instruction in dis.get_instructions(code):
        name = instruction.opname
        line = (instruction.positions and instruction.positions.lineno) or line
        place = f"{code.co_qualname.rpartition('<locals>.')[2]}, line {line}"
        if name not in known.INSTRUCTIONS:
            construct = known.REFUSED_INSTRUCTIONS.get(name, f"the instruction {name}")
            raise Unproved(construct.format(instruction.argval), place)
        if instruction.is_jump_target:
            yield Step("local")  # The next step's operand may come from elsewhere.
        kinds = known.INSTRUCTIONS[name]
        arguments = instruction.argval if len(kinds) == 2 else [instruction.argval]
        for kind, argument in zip(kinds, arguments, strict=False):
            if kind == "operator" and instruction.argrepr.endswith("="):
                yield Step("augment", instruction.argrepr, place)
            elif kind == "operator" and instruction.argrepr == "[]":
                yield Step("get item")
            elif kind == "variable" and "FAST" in name and argument in cells:
                yield Step("local")  # It passes the cell to a nested function.
            else:
                yield Step(kind, argument, place)
        if name == "LOAD_METHOD" or (name == "LOAD_ATTR" and "NULL" in instruction.argrepr):
            yield Step("method")


def _own_variables(code: CodeType, steps: list[Step]) -> set[str]:
    """Return the variables that only hold constants, or lists and dicts that the call creates."""
    arguments = inspect.getargs(code)
    foreign = {*arguments.args, arguments.varargs, arguments.varkw}
    foreign |= {*code.co_cellvars, *code.co_freevars}
    new = 0  # The number of such values on top of the stack.
    for step in steps:
        if step.kind == "constant" or (step.kind == "display" and step.argument == 0):
            new += 1
        elif step.kind in ("display", "augment"):
            new = 1
        elif step.kind == "assign" and new:
            new -= 1
        else:
            new = 0
            if step.kind == "assign":
                foreign.add(step.argument)
    return {*code.co_varnames} - foreign


def _read(steps: list[Step]) -> tuple[Read, int]:
    """Return the expression with which `steps` begin, and its number of steps."""
    source, name, place = steps[0]
    kinds = [step.kind for step in steps[:5]]
    attributes: list[str] = []
    start = 1
    if (source, name) == ("global", "super"):
        if kinds[1:3] == ["call", "attribute"] and steps[1].argument == 0:  # Python 3.11
            source, name, start = "super", "__class__", 2
        elif kinds[1:5] == ["global", "variable", "call", "attribute"]:
            source, name, start = "super", f"{steps[1].argument}, {steps[2].argument}", 4
        elif kinds[1] in ("global", "variable") and kinds[2:4] == ["variable", "super attribute"]:
            source, name, start = "super", f"{steps[1].argument}, {steps[2].argument}", 4
            attributes.append(steps[3].argument)
    chain = [step.argument for step in takewhile(lambda s: s.kind == "attribute", steps[start:])]
    end = start + len(chain)
    after = [step.kind for step in steps[end : end + 2]]
    is_consumed = after[0] in ("method", "loop", "operator", "augment")
    is_consumed |= after[0] == "constant" and after[1] == "operator"
    return Read(source, name, (*attributes, *chain), is_consumed, place), end
