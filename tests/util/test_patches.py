"""The registry of patches, and that the source and the documentation agree with it."""

import ast
import itertools
import re
import sys
import threading
from pathlib import Path

import pytest

import offbeat
from offbeat.util.patches import active, replace, wrap
from tests.support.patches import documented

SOURCE = Path(offbeat.__file__).parent


@pytest.fixture
def kind():
    class Base:
        def call(self):
            return "original"

    return type("Derived", (Base,), {})


def adding(letter):
    return lambda original, *args: letter + original(*args)


@pytest.mark.parametrize("order", list(itertools.permutations("abc")), ids="".join)
def test_patches_nest_and_end_in_any_order(kind, order):
    patches = {letter: wrap(kind, "call", adding(letter), "test") for letter in "abc"}
    for letter in order:
        assert kind().call() == "".join(reversed(patches)) + "original"
        patches.pop(letter).remove()
    assert "call" not in vars(kind)


def test_wrapping_twice_with_one_hook_applies_it_once_until_both_wraps_end(kind):
    hook = adding("a")
    with wrap(kind, "call", hook, "test"):
        with pytest.raises(KeyError), wrap(kind, "call", hook, "test"):
            raise KeyError
        assert kind().call() == "aoriginal"
    assert kind().call() == "original"


def test_removing_our_patch_keeps_a_later_patch_of_another_library(kind):
    hook = adding("a")
    with wrap(kind, "call", hook, "test"):
        ours = kind.call
        kind.call = theirs = lambda self: "theirs " + ours(self)
    assert kind.call is theirs
    assert kind().call() == "theirs original"
    with wrap(kind, "call", hook, "test"):
        assert kind().call() == "atheirs original"
    assert kind.call is theirs


def test_replace_restores_the_attributes_and_class_of_an_instance(kind):
    one, other = kind(), type("Other", (kind,), {})
    one.value = 1
    with replace(one, "value", 2, "test"), replace(one, "__class__", other, "test"):
        with replace(one, "value", 1, "test"), replace(one, "call", str, "test"):
            assert (one.value, one.call(), kind().call()) == (1, "", "original")
        assert (one.value, type(one)) == (2, other)
    assert (vars(one), type(one)) == ({"value": 1}, kind)


def test_concurrent_threads_each_see_their_own_patch_of_one_attribute(kind):
    shared, missed = adding("s"), []

    def work(letter):
        for _ in range(300):
            with wrap(kind, "call", shared, "test"), wrap(kind, "call", adding(letter), "test"):
                if not {letter, "s"} <= set(kind().call()):
                    missed.append(letter)

    threads = [threading.Thread(target=work, args=(letter,)) for letter in "WXYZ"]
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    finally:
        sys.setswitchinterval(interval)
    assert not missed
    assert "call" not in vars(kind)
    assert not [patch for patch in active() if patch.owner is kind]


@pytest.fixture(scope="module")
def sources():
    return {
        path.relative_to(SOURCE).as_posix(): path.read_text("utf-8")
        for path in SOURCE.rglob("*.py")
    }


def reasons(text):
    """Yield the reason of each patch: a literal, or the latest one assigned to `reason`."""
    nodes = [node for node in ast.walk(ast.parse(text)) if hasattr(node, "lineno")]
    for node in sorted(nodes, key=lambda node: (node.lineno, node.col_offset)):
        if isinstance(node, ast.Assign) and re.search(r"\breason\)?$", ast.unparse(node.targets)):
            *_, assigned = getattr(node.value, "elts", [node.value])
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("wrap", "replace"):
            if len(node.args) == 1:  # That is `dataclasses.replace`.
                continue
            yield (assigned if isinstance(node.args[3], ast.Name) else node.args[3]).value


def test_the_reference_page_lists_exactly_the_patches_of_the_source(sources):
    users = [text for text in sources.values() if re.search(r"from \.\S*patches import ", text)]
    assert {reason for text in users for reason in reasons(text)} == set(documented())


def test_no_module_assigns_to_an_attribute_of_a_library(sources):
    found = set()
    for text in sources.values():
        names = re.findall(r"^\s*import (?:\S+ as )?(\w+)", text, re.M)
        for imported in re.findall(r"^\s*from \w\S* import (.*)", text, re.M):
            names += re.findall(r"(\w+)(?:,|$)", imported)
        owner = rf"(?:{'|'.join(names) or '$^'})(?:\.\w+)*"
        found.update(re.findall(rf"^\s*({owner}\.\w+) = ", text, re.M))
        found.update(re.findall(rf"\b(?:setattr|patch\.object)\(({owner}),", text))
    assert found == {"sys.argv"}


def test_only_messages_checksums_annotations_and_the_proof_inspect_frames_or_code(sources):
    inspects = re.compile(r"co_name|f_locals|__code__|_getframe|currentframe|walk_stack|f_back")
    assert {name for name, text in sources.items() if inspects.search(text)} == {
        "util/callers.py",  # Matches modules, and finds the user's line.
        "util/used_imports.py",  # Finds the modules that checksums must cover.
        "real/loop/collective_calls.py",  # Names a call in messages.
        "experiments/identity/digest.py",
        "experiments/identity/definitions.py",
        "experiments/identity/read_entries.py",
        "experiments/identity/syntax.py",
        "experiments/identity/variables.py",
        "experiments/identity/imported_code.py",
        "experiments/identity/sent_variables.py",
        "experiments/identity/tolerant.py",
        "simulator/user_state.py",  # Finds the cell of a closure's variable.
        "simulator/steering.py",  # Finds the callbacks that trials must not skip.
        "core/messages.py",
        "problems/stock/steps.py",  # Recognizes torchvision's own method, and declines if in doubt.
        "problems/wrappers.py",  # Declines a `__getitem__` that could hide an error.
        "training/proof/trace.py",  # Observes the user's code, and fails if in doubt.
        "training/proof/operators.py",
        "training/proof/reach.py",
    }
