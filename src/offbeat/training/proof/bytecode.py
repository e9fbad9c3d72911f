"""What a function reads and writes, in the same terms on every supported Python.

This reads bytecode, because the source of a notebook's or an edited file's function may be missing
or may differ from what runs.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from types import CodeType
from typing import Any, NamedTuple

from . import known


class Unproved(Exception):
    """Names a construct that the proof does not accept, and its place."""

    def __init__(self, construct: str, place: str) -> None:
        super().__init__(f"{construct} in {place}")


class Step(NamedTuple):
    """An instruction, by its kind in `known.INSTRUCTIONS`. `effect` is the stack's growth."""

    kind: str
    argument: Any = None
    place: str = ""
    effect: int = 0


class Use(Enum):
    """What happens to the value of an expression, which decides whether a write can reach it."""

    COMPUTED = "It is called, or it or its item is an operand whose result is a new value."
    INDEXED = "Only its items go on. Those of a tensor are views of it."
    HELD = "It may be passed on, or stored in a variable."


class Read(NamedTuple):
    """An expression such as `self.config.width`. Its `source` is "variable", "global" or "super".

    The `name` of `super(Net, self)` is "Net, self".
    """

    source: str
    name: str
    attributes: tuple[str, ...]
    use: Use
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
    _mark_loops(steps)
    own = _own_variables(code, steps)

    def is_own(step: Step, kind: str) -> bool:
        return step.kind == kind and step.argument in own

    summary = Summary()
    index = 0
    while index < len(steps):
        step = steps[index]
        length = 1
        if is_own(step, "variable"):
            following = steps[index + 1]
            if following.kind == "attribute" and following.argument in known.WRITES:
                length = 2
        elif step.kind in ("variable", "global"):
            read, length = _read(steps[index:])
            summary.reads.append(read)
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
            yield Step("branch")
        for step in _parts(instruction, place):
            if name == "BINARY_OP" and instruction.argrepr.endswith("="):
                yield step._replace(kind="augment", argument=instruction.argrepr)
            elif name == "BINARY_OP" and instruction.argrepr == "[]":
                yield step._replace(kind="get item")
            elif step.kind == "variable" and "FAST" in name and step.argument in cells:
                yield step._replace(kind="local")  # It passes the cell to a nested function.
            else:
                yield step
        if name == "LOAD_ATTR" and "NULL" in instruction.argrepr:
            yield Step("method")


def _parts(instruction: dis.Instruction, place: str) -> list[Step]:
    """Return the steps of a known instruction. Some load or assign two variables."""
    kinds = known.INSTRUCTIONS[instruction.opname]
    if len(kinds) == 2:
        pairs = zip(kinds, instruction.argval, strict=True)
        return [Step(kind, name, place, 1 if kind == "variable" else -1) for kind, name in pairs]
    effect = dis.stack_effect(instruction.opcode, instruction.arg)
    return [Step(kind, instruction.argval, place, effect) for kind in kinds]


def _consumer(steps: Sequence[Step], start: int, above: int = 0) -> tuple[int, int] | None:
    """Find the step that takes a value from the stack, where it lies under `above` others.

    Returns its index and the number of values then above, or None if that is not certain.
    """
    for index in range(start, len(steps)):
        step = steps[index]
        if step.kind in ("branch", "reorder") or (step.kind == "test" and above):
            break
        is_load = step.kind in ("variable", "global", "constant", "null")
        if not is_load and min(above, above + step.effect) <= 0:
            return index, above
        above += step.effect
    return None


def _mark_loops(steps: list[Step]) -> None:
    """Give the kind "loop" to the calls that only count or iterate over their arguments."""
    for index, step in enumerate(steps):
        is_called = step.kind == "global" and step.effect == 2  # It also pushes an empty `self`.
        if is_called and step.argument in known.LOOPING_FUNCTIONS:
            call = _consumer(steps, index + 1, above=1)
            if call is not None:
                steps[call[0]] = steps[call[0]]._replace(kind="loop")


def _use(steps: Sequence[Step], start: int) -> Use:
    """Return the use of the value that is on top of the stack before `steps[start]`."""
    consumer = _consumer(steps, start)
    if consumer is None:
        return Use.HELD
    index, above = consumer
    kind = steps[index].kind
    if kind in ("method", "operator", "test") or (kind == "augment" and above == 0):
        return Use.COMPUTED
    if kind == "get item" and _use(steps, index + 1) is Use.COMPUTED:
        return Use.COMPUTED
    return Use.INDEXED if kind in ("get item", "loop") else Use.HELD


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
    read = Read(steps[0].kind, steps[0].argument, (), Use.HELD, steps[0].place)
    end = 1
    match steps:
        case [
            ("global", "super", *_),
            ("global" | "variable", class_name, *_),
            ("variable", variable, *_),
            ("call", 2, *_) | ("super attribute", *_) as last,
            *_,
        ]:
            attributes = () if last.kind == "call" else (last.argument,)
            read = Read("super", f"{class_name}, {variable}", attributes, read.use, read.place)
            end = 4
        case _:
            pass
    while steps[end].kind == "attribute":
        read = read._replace(attributes=(*read.attributes, steps[end].argument))
        end += 1
    return read._replace(use=_use(steps, end)), end
