"""Which exceptions count as zrun's own. The ordinary errors of a script that pass through zrun's frames do not."""

import json
import shutil
import sys
import types

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from zrun.core.errors import CheckpointError
from zrun.core.hooks import dynamo
from zrun.state.data.loader import Loader
from zrun.watch.errors import own_errors
from zrun.watch.errors.report import exception_chain


def in_module(name, source, **variables):
    """Return the function `run` of a module that passes for one of zrun's."""
    module = types.ModuleType(name)
    vars(module).update(variables, json=json)
    exec(source, vars(module))
    return module.run


def judge(call):
    try:
        call()
    except BaseException as error:
        return own_errors.describe(exception_chain(error))
    pytest.fail("nothing was raised")


def raising(name, error=None):
    return in_module(name, "def run(*_):\n    raise error", error=error or AttributeError("a bug"))


def calling(name, function):
    return in_module(name, "def run(*args, **kwargs):\n    return function(*args, **kwargs)", function=function)


def hooked(original):
    return dynamo.wrap(original, in_module("zrun.watch.x", "def run(original, *a, **k):\n    return original(*a, **k)"))


@pytest.mark.parametrize(
    ("call", "switch"),
    [
        (raising("zrun.state.saves.x"), "disable_hooks=state"),
        (calling("zrun.state.saves.x", raising("zrun.watch.x")), "disable_hooks=state"),
        (calling("zrun.watch.x", raising("zrun.restart.x")), "disable_hooks=restart"),
        (dynamo.wrap(lambda: None, raising("zrun.watch.x")), "disable_hooks=all"),
        (raising("zrun.watch.x"), None),
        (raising("zrun.state.data.loader"), None),
        (raising("zrun.state.data.loader_parts"), "disable_hooks=state"),
        (calling("zrun.state.session.loop", raising("zrun.state.saves.x")), None),
        (calling("zrun.state.session.loop", raising("zrun.state.memory.x")), "checkpoint.memory_every=off"),
        (in_module("zrun.integrations.hf.x", "def run():\n    {}[0]", Loader=Loader), "disable_hooks=state"),
        (in_module("zrun.restart.x", "def run():\n    json.dumps(object())"), "disable_hooks=restart"),
        (raising("zrun.restart.x", RuntimeError("a bug")), "disable_hooks=restart"),
    ],
)
def test_a_bug_of_zruns_names_the_least_switch_that_avoids_it(call, switch):
    assert judge(call)["switch"] == switch


def test_the_place_is_zruns_innermost_line():
    assert judge(calling("zrun.watch.x", raising("zrun.restart.y")))["where"] == "zrun.restart.y:2"


@pytest.mark.parametrize(
    "error",
    [
        OSError(5, "Input/output error"),
        MemoryError(),
        RuntimeError("CUDA error: an illegal memory access was encountered"),
        torch.OutOfMemoryError("CUDA out of memory"),
        CheckpointError("it does not fit"),
        KeyboardInterrupt(),
    ],
    ids=repr,
)
def test_errors_of_storage_memory_and_devices_and_deliberate_ones_are_not_zruns(error):
    assert judge(raising("zrun.state.saves.x", error)) is None


def test_a_lost_peer_is_not_zruns():
    assert judge(raising("zrun.watch.rank.consensus", RuntimeError("Connection closed by peer"))) is None


@pytest.mark.parametrize(
    "call",
    [
        hooked(torch.save),
        lambda: hooked(torch.save)({}, "file", mistyped=True),
        lambda: hooked(torch.save)({}, 5),
        lambda: hooked(int)("no number"),
        lambda: hooked(shutil.rmtree)(None),
        hooked(lambda: 1 / 0),
        calling("zrun.state.saves.x", lambda: 1 / 0),
        lambda: calling("zrun.watch.x", __import__("importlib").import_module)("no_such_library"),
    ],
    ids=["no-argument", "wrong-keyword", "library", "native", "python", "script", "callback", "import"],
)
def test_an_error_of_a_call_that_zrun_has_passed_on_is_not_zruns(call):
    assert judge(call) is None


def test_a_bad_record_of_a_native_stream_is_not_zruns():
    wrap = in_module("zrun.state.marks.x", "def run(stream):\n    yield from stream")

    class Stream(IterableDataset):
        def __iter__(self):
            return wrap(map(json.loads, ["1", "{"]))

    assert judge(lambda: list(DataLoader(Stream()))) is None


def test_the_length_of_a_stream_is_refused_as_python_would():
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(range(4))

    assert judge(lambda: len(Loader(Stream(), global_batch=2))) is None


def test_an_error_that_zrun_has_handled_does_not_make_the_scripts_error_zruns():
    source = "def run(script):\n    try:\n        {}[0]\n    except KeyError:\n        script()"
    assert judge(lambda: in_module("zrun.restart.x", source)(lambda: sys.exit(1 / 0))) is None
