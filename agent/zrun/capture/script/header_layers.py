"""Takes apart what a `for` loop iterates over, to tell whether a resume can return to its position.

The loop's *header* is the expression after `in`. `enumerate(tqdm(loader))` has an enumerate, a progress bar and a
loader as its *layers*.
"""

import ast
import gc
import itertools
from types import CodeType, GeneratorType
from typing import Any, Final

from zrun.capture.script import liveness, syntax
from zrun.capture.script.headers import yields

_COUNTING: Final = (range, enumerate, itertools.count, type(iter(range(0))))
_PASSING_ON: Final = (zip, map, enumerate, itertools.islice)


def layers_of(iterable: Any) -> list[Any]:
    """Return an iterable and those that it draws from, as far as they are built in or progress bars."""
    layers = [iterable]
    for layer in layers:  # grows during the iteration
        if type(layer).__module__.startswith("tqdm"):
            layers.append(layer.iterable)
        elif type(layer) is GeneratorType and layer.__qualname__.startswith("tqdm") and layer.gi_frame is not None:
            # `iter(bar)` is a running generator, whose `self` is the progress bar.
            layers.append(layer.gi_frame.f_locals["self"])
        elif type(layer) in _PASSING_ON:
            # No attribute leads to the inner iterators. zip and map keep theirs in a tuple.
            for referent in gc.get_referents(layer):
                candidates = referent if type(referent) is tuple else (referent,)
                layers += [candidate for candidate in candidates if hasattr(type(candidate), "__next__")]
    return layers


def is_counted(layers: list[Any]) -> bool:
    """Return whether each item carries a unique number, as under `range` or `enumerate`. A `map` may drop it."""
    for layer in layers:
        if type(layer) is map:
            return False
        if type(layer) in _COUNTING:
            return True
    return False


def hidden_position(layers: list[Any]) -> str | None:
    """Return the name of a layer such as `itertools.cycle`, whose position shows in no item and no variable."""
    for layer in layers:
        kind = type(layer)
        is_known = kind is itertools.count or (kind is itertools.islice and is_counted(layers))
        if kind.__module__ == "itertools" and not is_known:
            return f"itertools.{kind.__name__}"
    return None


def keeps_state(layer: Any, *, is_saved: bool) -> bool:
    """Return whether a layer of an outer loop's header has state that a resume would lose.

    A layer `is_saved` if a variable leads to it. Only for the innermost loop does zrun also save the other layers.
    """
    kind = type(layer)
    if kind.__module__.partition(".")[0] in {"torch", "tqdm"}:
        return False
    if kind is GeneratorType:
        return not is_saved and not layer.__qualname__.startswith("tqdm") and _carries_variables(layer.gi_code)
    # An iterator that is written in Python keeps its position in its attributes.
    if hasattr(getattr(kind, "__next__", None), "__code__"):
        return not is_saved
    # An iterable's `__iter__` may be a generator, to whose own variables nothing leads.
    code = getattr(getattr(kind, "__iter__", None), "__code__", None)
    return code is not None and _carries_variables(code)


def _carries_variables(code: CodeType) -> bool:
    """Whether a generator computes a value between its items, and keeps it for later without yielding it.

    An example is `size` in `while True: yield data[:10]; size += 1`. Such a variable is assigned in or after the first
    statement that yields, and is no `for` target. At some `yield`, it is still needed, but is no part of the item.
    """
    function = syntax.source_of(code.co_filename).scope_of(code)
    if not isinstance(function, ast.FunctionDef):
        # Without a definition to read, assume that it does, unless it is a mere generator expression.
        return code.co_name != "<genexpr>"

    from_first_yield = list(itertools.dropwhile(lambda statement: not yields(statement), function.body))
    nodes = [node for statement in from_first_yield for node in ast.walk(statement)]
    loop_targets = syntax.stored_names(node.target for node in nodes if isinstance(node, ast.For))
    computed = syntax.stored_names(from_first_yield) - loop_targets
    for node in nodes:
        if isinstance(node, (ast.Yield, ast.YieldFrom)):
            live = liveness.live_at(code, code.co_filename, node.lineno)
            still_needed = computed if live is None else computed & live  # if that is unknown, assume that all are
            if still_needed - liveness.reads(node):
                return True
    return False
