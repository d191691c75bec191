"""Describes the script's generators, iterators and open files, so that their positions can be saved and restored.

Each function returns a `View(kind, shape, content)`. The *shape* must be equal in the saved value and the live one.
The *content* is what may differ, which here is mostly the position. `items` and `members` are the values inside, which
are viewed in turn. For example, `enumerate(batches)` after 5 batches has the shape "enumerate", the content 5, and the
iterator over `batches` as its only item.

An exhausted iterator has the shape ENDED. UnseenError says that a value cannot be saved.
"""

import gc
import io
import itertools
import operator
import sys
from collections import Counter
from typing import Any, Final

from zrun.capture.script import frames, passes
from zrun.capture.variables import bulk
from zrun.capture.variables.views.view import ENDED, Kind, UnseenError, View

SEQUENCE_ITERATORS: Final[tuple[type, ...]] = (type(iter([])), type(iter(())))
RANGE_ITERATOR: Final = type(iter(range(0)))
FINITE_ITERATORS: Final = (*SEQUENCE_ITERATORS, RANGE_ITERATOR)
_LOOPED_BY_INDEX: Final = (list, tuple, str, bytes) if sys.version_info >= (3, 15) else ()
"""For these exact types, `for` and `yield from` make no iterator. They keep an index that Python code cannot read."""


def view_generator(value: Any) -> View:
    """View a generator. Its items are the iterators of the loops in which it is suspended."""
    frame = value.gi_frame
    if frame is None:
        return View(Kind.ITERATOR, ENDED)
    if value.gi_running:
        raise UnseenError("a generator that is running")
    if (kind := _looped_by_index(value)) is not None:
        raise UnseenError(
            f"a generator that loops over a {kind.__name__}, in which Python hides its position; "
            f"put iter() around that {kind.__name__}"
        )

    # Of a progress bar's generator, keep only the bar itself, and not locals such as the time of the last refresh.
    if frames.module_of(frame).partition(".")[0] in {"tqdm", "rich"}:
        variables = {name: variable for name, variable in frames.variables_of(frame).items() if name == "self"}
    else:
        variables = frames.live_variables_of(frame)
    # The iterator of a `for` loop is in no variable, so only the garbage collector shows it.
    variable_ids = set(map(id, frames.variables_of(frame).values()))
    loop_iterators = [
        referent
        for referent in gc.get_referents(value)
        if hasattr(type(referent), "__next__") and id(referent) not in variable_ids
    ]
    # A generator's position is `f_lasti`, the instruction at which it is suspended.
    return View(Kind.GENERATOR, value.__qualname__, frame.f_lasti, items=loop_iterators, members=variables)


def _looped_by_index(generator: Any) -> type | None:
    """Return the type of a sequence in which a suspended generator stands without an iterator."""
    if not _LOOPED_BY_INDEX or not generator.gi_suspended:
        return None
    # Such a sequence is on the generator's stack. The garbage collector lists that together with the generator's names
    # and its variables, except that it has a cell in the place of each variable that is shared with another function.
    code = generator.gi_code
    cells = {*code.co_cellvars, *code.co_freevars}
    variables = [variable for name, variable in generator.gi_frame.f_locals.items() if name not in cells]
    referents = gc.get_referents(generator)
    on_stack = Counter(map(id, referents)) - Counter(map(id, (generator.__name__, generator.__qualname__, *variables)))
    return next((type(value) for value in referents if type(value) in _LOOPED_BY_INDEX and id(value) in on_stack), None)


def view_pass(value: Any) -> View:
    """View a DataLoader's iterator. Its position is saved separately."""
    loop_pass = passes.pass_of(value)
    if loop_pass is None:
        raise UnseenError(f"a {type(value).__name__} that zrun has not followed")
    return View(Kind.ITERATOR, ENDED) if loop_pass.has_ended else View(Kind.PASS, items=[loop_pass.loader])


def view_iterator(value: Any) -> View:
    """View a built-in iterator. Most show their position only through `__reduce__`, which pickle uses."""
    iterator_type = type(value)
    if iterator_type in SEQUENCE_ITERATORS:
        left = operator.length_hint(value)
        if not left:
            return View(Kind.ITERATOR, ENDED)
        # `__reduce__` gives `(iter, (sequence,), index)`. The position is saved as the number of elements left.
        return View(Kind.ITERATOR, "sequence", left, items=value.__reduce__()[1])

    if iterator_type is RANGE_ITERATOR:
        # The position is saved as the remaining range: `range(10)` after 3 elements gives [3, 10, 1].
        _, (numbers,), start = value.__reduce__()
        left = numbers[start:]
        return View(Kind.ITERATOR, "range", [left.start, left.stop, left.step]) if left else View(Kind.ITERATOR, ENDED)
    if iterator_type is itertools.count:
        # The repr has the next number and any step, as in `count(7, 2)`. Only integers are supported.
        arguments = repr(value).removeprefix("count(").removesuffix(")").split(",")
        if all(argument.strip(" -").isdigit() for argument in arguments):
            return View(Kind.ITERATOR, "count", [int(argument) for argument in arguments])

    if iterator_type is enumerate:
        inner, index = value.__reduce__()[1]
        return View(Kind.ITERATOR, "enumerate", index, items=[inner])
    if iterator_type in {zip, map}:
        # These have no position of their own. Their items are the inner iterators, and the function of a map.
        return View(Kind.ITERATOR, iterator_type.__name__, items=value.__reduce__()[1])
    raise UnseenError(f"a {iterator_type.__module__}.{iterator_type.__name__}, whose position cannot be restored")


def view_file(value: Any) -> View:
    """View a file. A resume opens a LOG again for appending, and returns an INPUT to its offset.

    It cannot recreate a FIXED one, such as a buffer in memory or `<stdout>`, and only checks that the shape is equal.
    """
    if value.closed:
        return View(Kind.CLOSED)
    if isinstance(value, (io.StringIO, io.BytesIO)):
        return View(Kind.FIXED, [value.tell(), bulk.digest(value.getvalue())])

    name = getattr(value, "name", None)
    if not isinstance(name, str) or name.startswith(("<", "/dev/")):
        return View(Kind.FIXED, "stream")
    # A file in the mode "r+" is writable too, but counts as an input.
    is_for_writing = value.writable() and "r" not in str(getattr(value, "mode", ""))
    if is_for_writing or not value.readable():
        # A resume opens the file with "a" plus this suffix, so a file that was opened with "wb" gets "ab".
        mode_suffix = "+" if value.readable() else ""
        if not isinstance(value, io.TextIOBase):
            mode_suffix += "b"
        return View(Kind.LOG, mode_suffix, name)
    try:
        return View(Kind.INPUT, name, value.tell())
    except OSError:
        raise UnseenError(f"the file {name}, whose position is unknown while it is iterated over") from None
