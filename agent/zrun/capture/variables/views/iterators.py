"""Views the values that have a position: generators, iterators and open files.

A View has a `shape`, which cannot be changed in place, a `content`, which can, and the `items` and `members` that the
value holds. A resume cannot make a value of the kind FIXED, and only checks its shape.
"""

import gc
import io
import itertools
import operator
from typing import Any, Final

from zrun.capture.script import frames, passes
from zrun.capture.variables import bulk
from zrun.capture.variables.views.view import ENDED, Kind, UnseenError, View

SEQUENCE_ITERATORS: Final[tuple[type, ...]] = (type(iter([])), type(iter(())))
RANGE_ITERATOR: Final = type(iter(range(0)))
FINITE_ITERATORS: Final = (*SEQUENCE_ITERATORS, RANGE_ITERATOR)


def view_generator(value: Any) -> View:
    """View a generator. Its items are the iterators of the loops in which it is suspended."""
    frame = value.gi_frame
    if frame is None:
        return View(Kind.ITERATOR, ENDED)
    if value.gi_running:
        raise UnseenError("a generator that is running")

    if frames.module_of(frame).partition(".")[0] in {"tqdm", "rich"}:
        variables = {name: variable for name, variable in frames.variables_of(frame).items() if name == "self"}
    else:
        variables = frames.live_variables_of(frame)
    # The iterator of a `for` loop is in no variable, so only the garbage collector shows it.
    named = set(map(id, frames.variables_of(frame).values()))
    hidden = [
        referent
        for referent in gc.get_referents(value)
        if hasattr(type(referent), "__next__") and id(referent) not in named
    ]
    return View(Kind.GENERATOR, value.__qualname__, frame.f_lasti, items=hidden, members=variables)


def view_pass(value: Any) -> View:
    """View a DataLoader's iterator. Its position is saved separately."""
    loop_pass = passes.pass_of(value)
    if loop_pass is None:
        raise UnseenError(f"a {type(value).__name__} that zrun has not followed")
    return View(Kind.ITERATOR, ENDED) if loop_pass.has_ended else View(Kind.PASS, items=[loop_pass.loader])


def view_iterator(value: Any) -> View:
    """View a built-in iterator. Most show their position only through `__reduce__`, which pickle uses."""
    kind = type(value)
    if kind in SEQUENCE_ITERATORS:
        left = operator.length_hint(value)
        if not left:
            return View(Kind.ITERATOR, ENDED)
        return View(Kind.ITERATOR, "sequence", left, items=value.__reduce__()[1])

    if kind is RANGE_ITERATOR:
        _, (numbers,), start = value.__reduce__()
        left = numbers[start:]
        return View(Kind.ITERATOR, "range", [left.start, left.stop, left.step]) if left else View(Kind.ITERATOR, ENDED)
    if kind is itertools.count:
        arguments = repr(value).removeprefix("count(").removesuffix(")").split(",")
        if all(argument.strip(" -").isdigit() for argument in arguments):
            return View(Kind.ITERATOR, "count", [int(argument) for argument in arguments])

    if kind is enumerate:
        inner, index = value.__reduce__()[1]
        return View(Kind.ITERATOR, "enumerate", index, items=[inner])
    if kind in {zip, map}:
        return View(Kind.ITERATOR, kind.__name__, items=value.__reduce__()[1])
    raise UnseenError(f"a {kind.__module__}.{kind.__name__}, whose position cannot be restored")


def view_file(value: Any) -> View:
    if value.closed:
        return View(Kind.CLOSED)
    if isinstance(value, (io.StringIO, io.BytesIO)):
        return View(Kind.FIXED, [value.tell(), bulk.digest(value.getvalue())])

    name = getattr(value, "name", None)
    if not isinstance(name, str) or name.startswith(("<", "/dev/")):
        return View(Kind.FIXED, "stream")
    is_for_writing = value.writable() and "r" not in str(getattr(value, "mode", ""))
    if is_for_writing or not value.readable():
        # The shape is what follows "a" in the mode with which a resume opens the file again.
        mode = "+" if value.readable() else ""
        if not isinstance(value, io.TextIOBase):
            mode += "b"
        return View(Kind.LOG, mode, name)
    try:
        return View(Kind.INPUT, name, value.tell())
    except OSError:
        raise UnseenError(f"the file {name}, whose position is unknown while it is iterated over") from None
