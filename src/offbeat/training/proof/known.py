"""The constructs that the proof accepts. Whatever is not listed here fails it."""

from __future__ import annotations

import builtins
import functools
import math
import operator
from collections.abc import Mapping, Sequence
from enum import Enum
from types import EllipsisType, NoneType
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...problems import batch, supervised

_names = str.split

_INSTRUCTIONS_BY_KIND = {
    "variable": "LOAD_FAST LOAD_FAST_CHECK LOAD_FAST_BORROW LOAD_DEREF",
    "assign": "STORE_FAST STORE_DEREF DELETE_FAST",
    "variable, variable": "LOAD_FAST_LOAD_FAST LOAD_FAST_BORROW_LOAD_FAST_BORROW",
    "assign, variable": "STORE_FAST_LOAD_FAST",
    "assign, assign": "STORE_FAST_STORE_FAST",
    "global": "LOAD_GLOBAL",
    "attribute": "LOAD_ATTR",
    "super attribute": "LOAD_SUPER_ATTR",
    "constant": "LOAD_CONST LOAD_SMALL_INT LOAD_COMMON_CONSTANT",
    "display": "BUILD_LIST LIST_EXTEND BUILD_MAP",
    "operator": "BINARY_OP COMPARE_OP IS_OP CONTAINS_OP",
    "get item": "BINARY_SLICE",
    "set item": "STORE_SUBSCR",
    "set slice": "STORE_SLICE",
    "loop": "GET_ITER",
    "call": "CALL",
    "handler": "PUSH_EXC_INFO",
    "exit with": "WITH_EXCEPT_START",
    "reorder": "COPY SWAP",
    "branch": """
        FOR_ITER JUMP_FORWARD JUMP_BACKWARD JUMP_BACKWARD_NO_INTERRUPT
        POP_JUMP_IF_TRUE POP_JUMP_IF_FALSE
    """,
    "test": "POP_JUMP_IF_NONE POP_JUMP_IF_NOT_NONE",
    "null": "PUSH_NULL",
    "": "NOP EXTENDED_ARG NOT_TAKEN",
    "local": """
        RESUME RETURN_VALUE RETURN_GENERATOR YIELD_VALUE POP_TOP
        CALL_KW CALL_FUNCTION_EX CALL_INTRINSIC_1 DICT_MERGE DICT_UPDATE
        MAKE_FUNCTION SET_FUNCTION_ATTRIBUTE MAKE_CELL COPY_FREE_VARS
        UNARY_NEGATIVE UNARY_NOT UNARY_INVERT TO_BOOL
        BUILD_TUPLE BUILD_SLICE UNPACK_SEQUENCE UNPACK_EX
        LIST_APPEND MAP_ADD LOAD_FAST_AND_CLEAR END_FOR POP_ITER
        BUILD_STRING FORMAT_SIMPLE FORMAT_WITH_SPEC CONVERT_VALUE
        RAISE_VARARGS RERAISE LOAD_SPECIAL POP_EXCEPT
    """,
}
INSTRUCTIONS = {
    name: kinds.split(", ") if kinds else []
    for kinds, names in _INSTRUCTIONS_BY_KIND.items()
    for name in names.split()
}
"""The steps of each instruction of Python 3.14 and 3.15. A "local" one only uses the stack."""
REFUSED_INSTRUCTIONS = {
    "STORE_ATTR": "an assignment to `.{}`",
    "STORE_GLOBAL": "an assignment to the global `{}`",
    "IMPORT_NAME": "`import {}`",
    "CHECK_EXC_MATCH": "`try`",
}
"""Readable names for the most common of the other instructions."""
LOOPING_FUNCTIONS = ("len", "enumerate", "reversed", "zip")

CONSTANTS: tuple[type, ...] = (
    *(NoneType, EllipsisType, bool, int, float, complex, str, range, slice, Enum),
    *(np.number, np.bool_, torch.dtype, torch.device, torch.memory_format, torch.finfo),
)
"""The types whose values cannot change."""

LAYER_CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)
WRITES: dict[str, tuple[type, ...]] = {
    "+=": (Tensor, list),  # This stands for all augmented assignments but the next.
    "|=": (Tensor, dict),
    "[...] =": (Tensor, list, dict, nn.Module),
    **dict.fromkeys(["append", "extend", "insert", "remove", "reverse", "sort"], (list, nn.Module)),
    **dict.fromkeys(["update", "setdefault", "popitem"], (dict, nn.Module)),
    **dict.fromkeys(["pop", "clear"], (list, dict, nn.Module)),
}
"""The types of the values that each statement or method can change. See also `writes_tensor`.

Among modules, these are the `LAYER_CONTAINERS`.
"""
WRITING_KEYWORDS = ("out", "inplace", "max_norm")
"""The arguments with which an operation writes to a tensor."""
UNTRACKED = ("detach", "no_grad", "max_norm")
"""Only after one of these does autograd allow a write to a trained parameter."""

_FUNCTIONS: dict[Any, str] = {
    builtins: """
        abs all any bool callable dict divmod enumerate filter float int isinstance iter len list
        map max min next pow range reversed round slice sorted str sum tuple zip AssertionError
        Exception IndexError KeyError NotImplementedError RuntimeError TypeError ValueError
    """,
    math: " ".join(name for name in dir(math) if name[0] != "_" and callable(vars(math)[name])),
    np: "ceil cos exp floor log log2 prod sin sqrt",
    functools: "partial reduce",
    operator: "add mul",
    torch: """
        arange as_tensor empty eye full linspace logspace normal ones rand randint randn randperm
        tensor tril_indices triu_indices zeros hann_window rand_like randint_like randn_like
        device finfo Size Tensor FloatTensor LongTensor is_tensor _assert
        no_grad enable_grad is_grad_enabled get_default_dtype
    """,
    torch.cuda: "is_available",
    torch.jit: "is_scripting",
    F: "hardsigmoid hardswish scaled_dot_product_attention sigmoid tanh threshold upsample",
    nn.utils.rnn: "pack_padded_sequence pad_packed_sequence pad_sequence",
    torch.distributions: "Bernoulli Categorical Normal kl_divergence",
    batch: "output_named",
    supervised: "_checked_penalty on_device_of",
}
"""The functions without state, besides the operations on tensors that `torch.overrides` lists."""
_REFUSED_OPERATIONS = ("_", "fbgemm", "autocast", "as_strided", "view_as_complex")
"""Prefixes. Batching changes what `autocast` rounds, and where a tensor lies in its storage."""

_ATTRIBUTES = _names("""
    shape ndim dtype device is_cuda size dim ndimension nelement T mT H mH
    view view_as reshape_as expand expand_as repeat unfold contiguous item tolist
    new new_empty new_full new_ones new_tensor new_zeros
    copy_ fill_ zero_ bernoulli_ exponential_ normal_ uniform_
    values indices eps tiny keys items get copy index count startswith endswith format lower
    sample rsample log_prob entropy
""")
"""The attributes of tensors that are no functions of `torch`, and those of other known values."""
DESCRIPTIONS = _names("shape size dtype device get keys items")
"""The attributes through which code does not get hold of a tensor or a dict itself."""
CONVERSIONS = _names("to type type_as cpu cuda float double half bfloat16 long int bool byte")
"""The methods that convert a tensor. Modules have some of them too, where they are idempotent."""
LAYER_METHODS = _names("""
    forward _forward_unimplemented _conv_forward flatten_parameters generate_square_subsequent_mask
    parameters named_parameters children named_children modules named_modules keys values items
""")
"""The methods of PyTorch's layers that change nothing, except for running statistics."""
STATISTICS = ("running_mean", "running_var", "num_batches_tracked", "track_running_stats")
"""What normalization layers update in training, where it does not affect their outputs."""
UNCALLED_METHODS = _names("""
    __init__ __post_init__ __init_subclass__ __annotate__ __annotate_func__ __repr__ __str__ __eq__
    __hash__ __setattr__ __delattr__ __getstate__ __setstate__ __reduce__ __replace__ __deepcopy__
    reset_parameters _reset_parameters extra_repr train
""")
"""The special and overriding methods that the proof need not read unless the code names them."""


@functools.cache
def _functions() -> Mapping[int, Any]:
    listed = [getattr(owner, n) for owner, names in _FUNCTIONS.items() for n in names.split()]
    overridable = torch.overrides.get_overridable_functions()
    for namespace in (torch, torch.functional, F, torch.linalg, torch.fft, torch.special):
        listed += [
            function
            for function in overridable[namespace]
            if not function.__name__.startswith(_REFUSED_OPERATIONS)
        ]
    return {id(function): function for function in (*listed, Mapping, Sequence)}


def is_function(value: object) -> bool:
    """Return whether `value` is a function or a class whose calls keep no state."""
    return id(value) in _functions() or (isinstance(value, type) and is_stock(value))


def is_autocast(value: object) -> bool:
    """Return whether `value` is `autocast`, an instance of it, or a function that queries it."""
    kind = value if isinstance(value, type) else type(value)
    if issubclass(kind, torch.autocast):
        return kind.__module__.startswith("torch.")
    return value is torch.is_autocast_enabled or value is torch.get_autocast_dtype


def is_attribute(name: str) -> bool:
    """Return whether this attribute of a tensor, a container or a constant is known."""
    is_operation = hasattr(Tensor, name) and is_function(vars(torch).get(name.removesuffix("_")))
    return is_operation or name in (*_ATTRIBUTES, *CONVERSIONS, *WRITES)


def writes_tensor(name: str) -> bool:
    """Return whether the known function, method or argument of this name can change a tensor."""
    has_statistics = any(part in name for part in ("batch_norm", "instance_norm", "moving_avg"))
    return name.endswith("_") or name in WRITING_KEYWORDS or has_statistics


def is_stock(value: Any) -> bool:
    """Return whether a class or a function is part of PyTorch's layers."""
    module = value.__module__ if isinstance(value, type) else value.__globals__.get("__name__")
    return str(module).startswith("torch.nn.modules.")
