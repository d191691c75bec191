"""Judges the header of a `for` loop. A resume evaluates it again, with the variables of a later moment.

The *header* is the expression after `in`. `read_header` finds in the source which names it depends on.

The aim is to notice a header that would give other items the second time, such as `torch.randperm(n)`, or
`range(count)` after `count` has changed. zrun then refuses to resume the loop.
"""

import ast
import itertools
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

from zrun.capture.script import syntax
from zrun.capture.script.syntax import SourceFile

_PROGRESS_BAR_ARGUMENTS: Final = frozenset({"desc", "description", "postfix", "initial", "total", "disable"})
"""These do not affect the items."""
_CALL_DEPTH: Final = 2
"""How many levels of the script's own functions are followed from a header. Names below that go unnoticed."""
DRAWS: Final = re.compile(r"rand(om|int|range|perm|n)?|shuffle|permutation|choices?|sample|integers|multinomial")
"""The names of functions that draw random numbers."""
_GLOBAL_SHUFFLE: Final = re.compile(r"((np|numpy)\.)?random\.(shuffle|permutation)|torch\.randperm")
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
    names_used_in_calls: frozenset[str]
    """The variables and attributes that are called, passed to a call, or whose method is called."""
    generators: frozenset[str]
    """The called names that are the script's own generator functions."""
    unseeded_generators: frozenset[str]
    """Those of `generators` that shuffle with the global random state, and do not seed it."""
    nonlocally_assigned_names: frozenset[str]
    """The variables that some function of the file assigns through `global` or `nonlocal`."""

    def obstacle(self, *, is_outermost: bool) -> str | None:
        """Return why the header would give other items in a resume, or None.

        The outermost header may draw random numbers, because it runs right after the same set-up both times.
        """
        if is_outermost:
            return None
        if draws := set(filter(DRAWS.fullmatch, self.calls)):
            return f"draws random numbers with {min(draws)}(); assign them to a variable first"
        if self.unseeded_generators:
            return f"draws random numbers in {min(self.unseeded_generators)}(); assign them to a variable first"
        return None


def read_header(source: SourceFile, loop: ast.For, texts: Mapping[str, str], *, is_outermost: bool) -> Header:
    """Collect the names in a header, and in the functions that it may call. `texts` has the script's files.

    For `range(steps(args))`, with `def steps(config): return config.total // SIZE`:

        variables    range, steps, args, SIZE
        attributes   total
        calls        range, steps

    In an outermost `range(start, epochs)`, `start` does not count, because a resume finds the epoch by its number.
    """
    nodes = list(_relevant(loop.iter, skips_start=is_outermost))
    variables = _variables_in(nodes)
    calls = _calls_in(nodes)

    generators = _suspended_generators(loop.iter, texts)

    # Add what the script's own functions use, if the header names them.
    followed: set[str] = set()
    for _ in range(_CALL_DEPTH):
        names = variables | _attributes_in(nodes)
        if "len" in names:  # `len(dataset)` may call the script's own method
            names.add("__len__")
        for function in find_functions(names - followed, texts):
            inside = _evaluated_again(function)
            variables |= _variables_in(inside) - _local_names(function)
            nodes += inside
        followed |= names

    # Of the calls inside those functions, only the ones that draw random numbers count.
    calls |= set(filter(DRAWS.fullmatch, _calls_in(nodes)))
    names_used_in_calls = frozenset(name for node in nodes if isinstance(node, ast.Call) for name in _used_by(node))
    return Header(
        variables=frozenset(variables),
        attributes=frozenset(_attributes_in(nodes) | _constant_keys_in(nodes)),
        calls=frozenset(calls),
        names_used_in_calls=names_used_in_calls,
        generators=frozenset(function.name for function in generators),
        unseeded_generators=frozenset(function.name for function in generators if _shuffles_unseeded(function)),
        nonlocally_assigned_names=source.nonlocally_assigned_names,
    )


def _relevant(node: ast.AST, *, skips_start: bool) -> Iterator[ast.AST]:
    """Walk a header, without a progress bar's labels and, with `skips_start`, without the start of a range."""
    if isinstance(node, ast.keyword) and node.arg in _PROGRESS_BAR_ARGUMENTS:
        return
    yield node
    children = list(ast.iter_child_nodes(node))
    if skips_start and isinstance(node, ast.Call) and name_of_call(node) in {"range", "trange"} and node.args[1:]:
        children.remove(node.args[0])
    for child in children:
        yield from _relevant(child, skips_start=skips_start)


def _suspended_generators(header: ast.expr, texts: Mapping[str, str]) -> list[ast.FunctionDef]:
    """Return the script's generators that stay suspended while the loop runs. In `list(batches())`, none does."""
    # Look at the outer call and at its arguments, as in `enumerate(batches())`.
    calls = _calls_in([header, *getattr(header, "args", ())])
    generators = list(filter(yields, find_functions(calls, texts)))
    return generators if calls.isdisjoint({"list", "sorted", "tuple"}) else []


def _evaluated_again(function: ast.FunctionDef) -> list[ast.AST]:
    """Return the nodes of a function whose values a resume would compute again.

    An ordinary function is called again, so all of it counts. A generator gets its variables restored instead, and
    only the headers of its own `for` loops are evaluated again.
    """
    if not yields(function):
        return list(ast.walk(function))
    return [node for loop in ast.walk(function) if isinstance(loop, ast.For) for node in ast.walk(loop.iter)]


def _local_names(function: ast.FunctionDef) -> set[str]:
    arguments = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
    return syntax.stored_names(function.body) | arguments


def _variables_in(nodes: list[ast.AST]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name)}


def _attributes_in(nodes: list[ast.AST]) -> set[str]:
    return {node.attr for node in nodes if isinstance(node, ast.Attribute)}


def _calls_in(nodes: list[ast.AST]) -> set[str]:
    return {name_of_call(node) for node in nodes if isinstance(node, ast.Call)}


def _constant_keys_in(nodes: list[ast.AST]) -> set[str]:
    keys = (node.slice for node in nodes if isinstance(node, ast.Subscript))
    return {str(key.value) for key in keys if isinstance(key, ast.Constant)}


def _used_by(call: ast.Call) -> set[str]:
    """Return the names that a call uses: `model.sample(count)` uses "model", "sample" and "count"."""
    parts = [call.func, getattr(call.func, "value", None), *call.args, *(keyword.value for keyword in call.keywords)]
    # A variable's node has its name in `id`, and an attribute's in `attr`.
    return {getattr(part, "id", "") or getattr(part, "attr", "") for part in parts} - {"self"}


def _shuffles_unseeded(function: ast.FunctionDef) -> bool:
    """Return whether a function surely shuffles with the global random state, without having seeded it.

    Only its top-level statements count, because a branch or loop may draw nothing.
    """
    if "seed" in ast.unparse(function):
        return False
    simple = (statement for statement in function.body if isinstance(statement, (ast.Assign, ast.Expr)))
    calls = (node for statement in simple for node in ast.walk(statement) if isinstance(node, ast.Call))
    # A keyword may name another source of random numbers, as in `torch.randperm(n, generator=g)`.
    return any(_GLOBAL_SHUFFLE.fullmatch(ast.unparse(call.func)) and not call.keywords for call in calls)


def find_hidden_iterator(loop: ast.For, variables: Mapping[str, Any]) -> str | None:
    """Return the name of an iterator of itertools that the header makes, and whose position cannot be seen."""
    calls = (node for node in _relevant(loop.iter, skips_start=False) if isinstance(node, ast.Call))
    # Look up every part of the called name, to find `chain` in `itertools.chain.from_iterable(...)` too.
    called = [_look_up(part, variables) for call in calls for part in ast.walk(call.func)]
    return next((kind.__name__ for kind in _WITH_HIDDEN_STATE if any(kind is other for other in called)), None)


def _look_up(node: ast.AST, variables: Mapping[str, Any]) -> Any:
    """Return the value of a variable or of a module's attribute, or else None. Runs none of the script's code."""
    if isinstance(node, ast.Attribute):
        owner = _look_up(node.value, variables)
        return vars(owner).get(node.attr) if type(owner) is ModuleType else None
    return variables.get(node.id) if isinstance(node, ast.Name) else None


def find_functions(names: set[str], texts: Mapping[str, str]) -> Iterator[ast.FunctionDef]:
    """Yield the script's functions and methods that have one of these names."""
    for file, text in texts.items():
        if any(f"def {name}(" in text for name in names):
            functions = (node for node in ast.walk(syntax.source_of(file).tree) if isinstance(node, ast.FunctionDef))
            yield from (function for function in functions if function.name in names)


def name_of_call(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def yields(statement: ast.stmt) -> bool:
    return any(isinstance(node, (ast.Yield, ast.YieldFrom)) for node in ast.walk(statement))
