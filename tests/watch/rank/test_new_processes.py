"""The one wrapper of `Process.start`, which carries the set-ups of all features."""

import multiprocessing
import signal
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from zrun.core.hooks import patches
from zrun.watch.rank import new_processes
from zrun.watch.rank.new_processes import PickledCode, ProcessSetUp


@pytest.fixture
def warnings(monkeypatch):
    texts = []
    monkeypatch.setattr(patches, "_process", [])
    patches.configure([], texts.append)
    return texts


@pytest.fixture
def subscribe(warnings):
    acquired = []

    def add(name, prepare):
        acquired.append(patches.acquire(name))
        new_processes.subscribe(acquired[-1], prepare)
        return acquired[-1]

    yield add
    for each in acquired:
        each.remove()


class Unstartable(BaseProcess):
    _start_method = None

    @staticmethod
    def _Popen(process):
        raise BlockingIOError(signal.pthread_sigmask(signal.SIG_BLOCK, ()))


def test_features_share_one_wrapper_until_the_last_has_gone(subscribe):
    original = BaseProcess.start
    first = subscribe("loader-stacks", lambda _: None)
    second = subscribe("loader-errors", lambda _: None)
    first.remove()
    assert BaseProcess.start.__wrapped__ is original
    second.remove()
    assert BaseProcess.start is original


def test_a_failing_feature_costs_no_other_its_set_up_and_a_failed_start_leaves_nothing(subscribe, warnings):
    errors = []
    set_up = ProcessSetUp(after_arguments=[1], blocked_signals=[signal.SIGTERM], after_start=errors.append)
    subscribe("loader-stacks", lambda _: 1 / 0)
    subscribe("loader-signals", lambda _: set_up)
    process = Unstartable()
    attributes = dict(vars(process))

    with pytest.raises(BlockingIOError) as raised:
        process.start()

    assert errors == [raised.value]
    assert signal.SIGTERM in raised.value.args[0] - signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert vars(process) == attributes
    assert warnings == ["loader-stacks was disabled after an error (ZeroDivisionError: division by zero)"]


def append(path, word):
    with Path(path).open("a") as file:
        file.write(f"{word} ")


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        pytest.param("fork", "a-fork b-fork", marks=pytest.mark.filterwarnings("ignore:.*is multi-threaded")),
        ("spawn", "a-before b-before argument a-after b-after"),
    ],
)
def test_each_set_up_runs_once_in_the_order_of_the_features(subscribe, tmp_path, method, expected):
    log = tmp_path / "log"

    def code(word):
        return PickledCode("with open(path, 'a') as file: file.write(word)", {"path": str(log), "word": f"{word} "})

    def prepare(name, _child):
        return ProcessSetUp(
            after_fork=partial(append, log, f"{name}-fork"),
            before_arguments=[code(f"{name}-before")],
            after_arguments=[code(f"{name}-after")],
        )

    subscribe("loader-stacks", partial(prepare, "a"))
    subscribe("loader-errors", partial(prepare, "b"))
    process = multiprocessing.get_context(method).Process(target=id, args=[code("argument")])
    process.start()
    process.join()
    assert (process.exitcode, log.read_text().strip()) == (0, expected)
