"""Judges the header of a `for` loop. A resume evaluates it again, with the variables of a later moment.

The *header* is the expression after `in`. `read_header` finds in the source which names it depends on. `layers_of`
takes its live value apart: `enumerate(tqdm(loader))` has an enumerate, a progress bar and a loader as its *layers*.

The aim is to notice a header that would give other items the second time, such as `torch.randperm(n)`, or
`range(count)` after `count` has changed. zrun then refuses to resume the loop.
"""

import ast
import gc
import itertools
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import CodeType, GeneratorType, ModuleType
from typing import Any, Final

from zrun.capture.script import liveness, syntax
from zrun.capture.script.syntax import SourceFile

_DISPLAY: Final = frozenset({"desc", "description", "postfix", "initial", "total", "disable"})
"""The arguments of progress bars, which do not affect the items."""
_CALL_DEPTH: Final = 2
DRAWS: Final = re.compile(r"rand(om|int|range|perm|n)?|shuffle|permutation|choices?|sample|integers|multinomial")
_GLOBAL_SHUFFLE: Final = re.compile(r"((np|numpy)\.)?random\.(shuffle|permutation)|torch\.randperm")
_COUNTING: Final = (range, enumerate, itertools.count, type(iter(range(0))))
_PASSING_ON: Final = (zip, map, enumerate, itertools.islice)
_WITH_HIDDEN_STATE: Final = (
    *(itertools.chain, itertools.cycle, itertools.repeat),
    *(itertools.tee, itertools.takewhile, itertools.dropwhile),
)


@dataclass(frozen=True, slots=True)
class Header:
    """The names on which a header's value may depend."""

    variables: frozenset[str]
    attributes: frozenset[str]
    """The names of attributes, and constant keys such as the one in `config["steps"]`."""
    calls: frozenset[str]
    used: frozenset[str]
    """The variables and attributes that are called, passed to a call, or whose method is called."""
    generators: frozenset[str]
    """The called names that are the script's own generator functions."""
    shuffling: frozenset[str]
    """The generator functions that draw from a global random generator, and do not seed it."""
    shared: frozenset[str]
    """The variables that some function of the file assigns from outside their scope."""

    def obstacle(self, *, is_outermost: bool) -> str | None:
        """Return why it would give other items in a resume. The outermost one sees the same set-up both times."""
        if not is_outermost and (draws := set(filter(DRAWS.fullmatch, self.calls))):
            return f"draws random numbers with {min(draws)}(); assign them to a variable first"
        if not is_outermost and self.shuffling:
            return f"draws random numbers in {min(self.shuffling)}(); assign them to a variable first"
        return None


# The header's source


def read_header(source: SourceFile, loop: ast.For, texts: Mapping[str, str], *, is_outermost: bool) -> Header:
    """Collect the names in a header, and in the functions that it may call. `texts` has the script's files.

    For `range(steps(args))`, with `def steps(config): return config.total // SIZE`:

        variables    range, steps, args, SIZE
        attributes   total
        calls        range, steps

    In an outermost `range(start, epochs)`, `start` does not count, because a resume finds the epoch by its number.
    """
    nodes = list(_relevant(loop.iter, skips_start=is_outermost))
    variables = {node.id for node in nodes if isinstance(node, ast.Name)}
    calls = {name_of_call(node) for node in nodes if isinstance(node, ast.Call)}

    # Find the generators that stay suspended while the loop runs. In `list(batches())`, none does.
    direct_calls = {
        name_of_call(call) for call in (loop.iter, *getattr(loop.iter, "args", ())) if isinstance(call, ast.Call)
    }
    is_consumed = not direct_calls.isdisjoint({"list", "sorted", "tuple"})
    generators = [function for function in find_functions(direct_calls, texts) if yields(function) and not is_consumed]

    # Add what the script's own functions use, if the header names them.
    followed: set[str] = set()
    for _ in range(_CALL_DEPTH):
        names = variables | {node.attr for node in nodes if isinstance(node, ast.Attribute)}
        if "len" in names:
            names.add("__len__")
        for function in find_functions(names - followed, texts):
            inside = _evaluated_once(function)
            arguments = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
            local_names = syntax.stored_names(function.body) | arguments
            variables |= {node.id for node in inside if isinstance(node, ast.Name)} - local_names
            nodes += inside
        followed |= names

    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    keys = (node.slice for node in nodes if isinstance(node, ast.Subscript))
    attributes |= {str(key.value) for key in keys if isinstance(key, ast.Constant)}
    calls |= set(filter(DRAWS.fullmatch, (name_of_call(node) for node in nodes if isinstance(node, ast.Call))))
    used = frozenset(name for node in nodes if isinstance(node, ast.Call) for name in _used_by(node))
    return Header(
        variables=frozenset(variables),
        attributes=frozenset(attributes),
        calls=frozenset(calls),
        used=used,
        generators=frozenset(function.name for function in generators),
        shuffling=frozenset(function.name for function in generators if _shuffles(function)),
        shared=source.shared,
    )


def find_hidden_iterator(loop: ast.For, variables: Mapping[str, Any]) -> str | None:
    """Return the name of an iterator of itertools that the header makes, and whose position cannot be seen."""
    calls = (node for node in _relevant(loop.iter, skips_start=False) if isinstance(node, ast.Call))
    called = [_look_up(part, variables) for call in calls for part in ast.walk(call.func)]
    return next((kind.__name__ for kind in _WITH_HIDDEN_STATE if any(kind is other for other in called)), None)


def _look_up(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the value of a variable or of a module's attribute, or else None. Runs none of the script's code."""
    if isinstance(node, ast.Attribute):
        owner = _look_up(node.value, variables)
        return vars(owner).get(node.attr) if type(owner) is ModuleType else None
    return variables.get(node.id) if isinstance(node, ast.Name) else None


def _shuffles(function: ast.FunctionDef) -> bool:
    """Return whether a function surely shuffles with a global random generator that it has not seeded.

    Only its own statements count, because a branch or loop may draw nothing.
    """
    if "seed" in ast.unparse(function):
        return False
    simple = (statement for statement in function.body if isinstance(statement, (ast.Assign, ast.Expr)))
    calls = (node for statement in simple for node in ast.walk(statement) if isinstance(node, ast.Call))
    # A keyword may name another source of random numbers, as in `torch.randperm(n, generator=g)`.
    return any(_GLOBAL_SHUFFLE.fullmatch(ast.unparse(call.func)) and not call.keywords for call in calls)


def _used_by(call: ast.Call) -> set[str]:
    """Return the names that a call uses: `model.sample(count)` uses "model", "sample" and "count"."""
    parts = [call.func, getattr(call.func, "value", None), *call.args, *(keyword.value for keyword in call.keywords)]
    return {getattr(part, "id", "") or getattr(part, "attr", "") for part in parts} - {"self"}


def find_functions(names: set[str], texts: Mapping[str, str]) -> Iterator[ast.FunctionDef]:
    """Yield the script's functions and methods that have one of these names."""
    for file, text in texts.items():
        if any(f"def {name}(" in text for name in names):
            functions = (node for node in ast.walk(syntax.source_of(file).tree) if isinstance(node, ast.FunctionDef))
            yield from (function for function in functions if function.name in names)


def _evaluated_once(function: ast.FunctionDef) -> list[ast.AST]:
    """Return the nodes of a function whose values a resume would compute again.

    A generator's variables are restored, but not the iterators of its own loops.
    """
    if not yields(function):
        return list(ast.walk(function))
    return [node for loop in ast.walk(function) if isinstance(loop, ast.For) for node in ast.walk(loop.iter)]


def _relevant(node: ast.AST, *, skips_start: bool) -> Iterator[ast.AST]:
    """Walk a header, without a progress bar's labels and, with `skips_start`, without the start of a range."""
    if isinstance(node, ast.keyword) and node.arg in _DISPLAY:
        return
    yield node
    children = list(ast.iter_child_nodes(node))
    if skips_start and isinstance(node, ast.Call) and name_of_call(node) in {"range", "trange"} and node.args[1:]:
        children.remove(node.args[0])
    for child in children:
        yield from _relevant(child, skips_start=skips_start)


def name_of_call(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def yields(statement: ast.stmt) -> bool:
    return any(isinstance(node, (ast.Yield, ast.YieldFrom)) for node in ast.walk(statement))


# The header's live value


def layers_of(iterable: Any) -> list[Any]:
    """Return an iterable and those that it draws from, as far as they are built in or progress bars."""
    layers = [iterable]
    for layer in layers:  # grows during the iteration
        if type(layer).__module__.startswith("tqdm"):
            layers.append(layer.iterable)
        elif type(layer) is GeneratorType and layer.__qualname__.startswith("tqdm") and layer.gi_frame is not None:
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
    code = getattr(getattr(kind, "__iter__", None), "__code__", None)
    return code is not None and _carries_variables(code)


def _carries_variables(code: CodeType) -> bool:
    """Whether a generator computes a value between its items, and keeps it for later without yielding it.

    An example is `size` in `while True: yield data[:10]; size += 1`. Such a variable is assigned in or after the first
    statement that yields, and is no `for` target. At some `yield`, it is still needed, but is no part of the item.
    """
    function = syntax.source_of(code.co_filename).scope_of(code)
    if not isinstance(function, ast.FunctionDef):
        return code.co_name != "<genexpr>"

    from_first_yield = list(itertools.dropwhile(lambda statement: not yields(statement), function.body))
    nodes = [node for statement in from_first_yield for node in ast.walk(statement)]
    loop_targets = syntax.stored_names(node.target for node in nodes if isinstance(node, ast.For))
    computed = syntax.stored_names(from_first_yield) - loop_targets
    for node in nodes:
        if isinstance(node, (ast.Yield, ast.YieldFrom)):
            live = liveness.live_at(code, code.co_filename, node.lineno)
            if (computed if live is None else computed & live) - liveness.reads(node):
                return True
    return False


def hidden_position(layers: list[Any]) -> str | None:
    """Return the name of a layer from itertools whose position shows neither in the items nor in any variable."""
    for layer in layers:
        kind = type(layer)
        is_known = kind is itertools.count or (kind is itertools.islice and is_counted(layers))
        if kind.__module__ == "itertools" and not is_known:
            return f"itertools.{kind.__name__}"
    return None
