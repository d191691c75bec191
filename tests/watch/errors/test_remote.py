"""Errors re-raised from other processes are reported with their original type and location."""

import multiprocessing
import runpy
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from torch._utils import ExceptionWrapper
from torch.multiprocessing.spawn import ProcessRaisedException

from zrun.watch.errors.report import describe


def sample_without_box() -> None:
    raise ValueError("bad sample 77: no box\n  file: a.jpg\n  line: 12")


def sample_with_a_note() -> None:
    error = ValueError("bad sample 77")
    error.add_note("see the manual")
    raise error


def no_text() -> None:
    b"\xff".decode()


def a_quoted_traceback() -> None:
    raise ValueError("no answer:\nTraceback (most recent call last):\n  File 'x'\nKeyError: 1")


def after_another() -> None:
    try:
        sample_with_a_note()
    except ValueError as error:
        raise LookupError("no such: sample") from error


def nothing_reported() -> None:
    raise KeyError


def raised(work: Callable[[], object]) -> BaseException:
    try:
        work()
    except Exception as error:
        return error
    raise AssertionError("nothing was raised")


def told_by_a_loader(work: Callable[[], None]) -> dict[str, Any]:
    """As torch hands on what a worker of a DataLoader raises."""
    error = raised(work)
    wrapped = ExceptionWrapper((type(error), error, error.__traceback__), "in DataLoader worker process 0")  # type: ignore[no-untyped-call]
    return describe(raised(wrapped.reraise))


@pytest.mark.parametrize(
    ("work", "exception", "message"),
    [
        (sample_without_box, "ValueError", "bad sample 77: no box\n  file: a.jpg\n  line: 12"),
        (sample_with_a_note, "ValueError", "bad sample 77\nsee the manual"),
        (no_text, "UnicodeDecodeError", "'utf-8' codec can't decode byte 0xff in position 0: invalid start byte"),
        (a_quoted_traceback, "ValueError", "no answer:\nTraceback (most recent call last):\n  File 'x'\nKeyError: 1"),
        (after_another, "LookupError", "no such: sample"),
        (nothing_reported, "KeyError", None),
    ],
)
def test_a_loader_workers_error_is_reported_with_its_own_type_and_whole_message(
    work: Callable[[], None], exception: str, message: str | None
) -> None:
    told = told_by_a_loader(work)
    assert (told["exception"], told["message"]) == (exception, message)
    assert "test_remote.py:" in told["where"]


def in_an_executor(script: str) -> None:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        pool.submit(runpy.run_path, script).result()


def in_a_pool(script: str) -> None:
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pool.apply(runpy.run_path, (script,))


def in_a_spawned_process(script: str) -> None:
    """What mp.spawn raises."""
    trace = "".join(
        traceback.format_exception(raised(lambda: exec(compile(Path(script).read_text(), script, "exec"), {})))
    )
    raise ProcessRaisedException(f"\n\n-- Process 1 terminated with the following error:\n{trace}", 1, 77)


@pytest.mark.parametrize("work", [in_an_executor, in_a_pool, in_a_spawned_process])
def test_an_error_in_a_child_process_is_the_cause_with_its_own_line(
    work: Callable[[str], None], tmp_path: Path
) -> None:
    script = tmp_path / "tokens.py"
    script.write_text("\nraise ValueError('cannot tokenize document 3')\n")
    told = describe(raised(lambda: work(str(script))))
    assert (told["exception"], told["message"]) == ("ValueError", "cannot tokenize document 3")
    assert told["where"] == f"{script}:2"


def test_leading_empty_lines_are_stripped_from_a_message() -> None:
    assert describe(ValueError("\n\n  shapes differ"))["message"] == "shapes differ"
