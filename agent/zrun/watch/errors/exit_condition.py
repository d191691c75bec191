"""Finds the `if` under which a script has called `sys.exit`. An exit code alone gives no reason."""

import ast
import linecache
import traceback
import warnings
from collections.abc import Iterator
from typing import Final

from zrun.core.strings.formatting import truncate
from zrun.watch.errors.locations import user_line

_MAX_CONDITIONS: Final = 3
_MAX_LENGTH: Final = 100


def describe(error: BaseException | None) -> str:
    """Return a text such as "`if loss > 10` (train.py:20)", or "". For an exit in a helper, look at its callers too."""
    if not isinstance(error, SystemExit):
        return ""
    conditions = []
    for frame, line in traceback.walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        if user_line([(file, line)]) and (tree := parse(file)) is not None:
            conditions += [f"{text} ({user_line([(file, start)])})" for start, text in _conditions_around(tree, line)]
    return ", inside ".join(reversed(conditions[-_MAX_CONDITIONS:]))


def parse(file: str) -> ast.AST | None:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has shown the file's SyntaxWarnings already
            return ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError, RecursionError, MemoryError):  # as when the file has been edited since
        return None


def _conditions_around(tree: ast.AST, line: int) -> Iterator[tuple[int, str]]:
    """Yield the first line and the text of each `if` around `line`, outermost first."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.If) or not node.body[0].lineno <= line <= (node.end_lineno or 0):
            continue
        test = ast.unparse(node.test)
        if test == "__name__ == '__main__'":
            continue
        text = f"`if {truncate(test, _MAX_LENGTH)}`"
        if line <= (node.body[-1].end_lineno or 0):
            yield node.lineno, text
        elif node.orelse[0].col_offset != node.col_offset:  # an `elif` is a node of its own, in the same column
            yield node.lineno, f"the `else` of {text}"
