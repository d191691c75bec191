"""Reads from the script's source how it uses a Session's attributes.

Some uses go wrong after a resume, such as counting `run.batches()` from 0, or reading `run.state` before it is
restored. The Session warns of these, unless an `only_*` function here shows that the use is harmless. Without the
source, they all return False.
"""

import ast
import linecache
import sys
from typing import Final

CallSite = tuple[str, int]
"""A file name and a line number."""
_Parents = dict[ast.AST, ast.AST]
_PROGRESS_BARS: Final = frozenset({"tqdm", "track"})


def call_site() -> CallSite:
    """Where the calling function was called."""
    frame = sys._getframe(2)  # noqa: SLF001
    return frame.f_code.co_filename, frame.f_lineno


def only_iterates_batches(site: CallSite) -> bool:
    """Whether `run.batches()` feeds a `for`, at most through a progress bar and a variable."""
    uses, parents = _uses(site, "batches")
    return bool(uses) and all(_is_iterated(use, parents) for use in uses)


def only_tests(site: CallSite, attribute: str) -> bool:
    """Whether the attribute is merely a condition, as in `if run.batch_index == 0`."""
    uses, _ = _uses(site, attribute)
    return bool(uses) and all(isinstance(use, ast.Compare | ast.If | ast.UnaryOp | ast.BoolOp) for use in uses)


def only_writes_state(site: CallSite) -> bool:
    """Whether the line keeps no value from `run.state`, other than a container, which is restored in place."""
    uses, parents = _uses(site, "state")
    return bool(uses) and all(_is_write(use, parents) for use in uses)


def _uses(site: CallSite, attribute: str) -> tuple[list[ast.AST], _Parents]:
    """Return the syntax nodes that use `.attribute` on this line, and the parent of every node in the file.

    A use is the node around the attribute: the call in `run.batches()`, or the subscript in `run.state["best"]`.
    """
    file, line = site
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):  # edited since it was loaded
        return [], {}
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    named = [node for node in parents if isinstance(node, ast.Attribute) and node.attr == attribute]
    return [parents[node] for node in named if line in {node.lineno, node.end_lineno}], parents


def _is_iterated(node: ast.AST, parents: _Parents, followed: tuple[str, ...] = ()) -> bool:
    """Whether the value of `node` is only looped over, and nothing counts its items from 0.

    `followed` has the variables that are already being checked, which ends the recursion for `data = tqdm(data)`.
    """
    match parent := parents[node]:
        case ast.For() | ast.comprehension():
            return True
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            # `len(batches)` and a loop over `tqdm(batches)` are harmless. `enumerate(batches)` is not.
            return name == "len" or (name in _PROGRESS_BARS and _is_iterated(parent, parents, followed))
        case ast.IfExp():
            # As in `tqdm(batches) if verbose else batches`.
            return _is_iterated(parent, parents, followed)
        case ast.Attribute(attr=name):
            # `bar.set_postfix` is harmless, but `bar.n` is the progress bar's own count.
            return name != "n"

        case ast.Assign(targets=[ast.Name(id=name)]) | ast.withitem(optional_vars=ast.Name(id=name)):
            # It gets a name, so every use of that name in the enclosing function must qualify.
            scope = node
            while not isinstance(scope, ast.FunctionDef | ast.Module):
                scope = parents[scope]
            return name in followed or all(
                _is_iterated(use, parents, (*followed, name))
                for use in ast.walk(scope)
                if isinstance(use, ast.Name) and use.id == name and isinstance(use.ctx, ast.Load)
            )
    return False


def _is_write(use: ast.AST, parents: _Parents) -> bool:
    match use, parents[use]:
        case ast.Subscript(ctx=ast.Store()), _:
            # As in `run.state["best"] = loss`.
            return True
        case ast.Attribute(attr="setdefault"), ast.Call(args=[_, ast.List() | ast.Dict()]):
            # As in `losses = run.state.setdefault("losses", [])`. A restore fills that same list.
            return True
        case ast.Attribute(attr="setdefault" | "update"), call:
            # As in `run.state.setdefault("best", 0)`, provided that the result is discarded.
            return isinstance(parents[call], ast.Expr)
    return False
