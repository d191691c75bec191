"""At its first line, a script finds the modules that it would find under plain Python."""

import subprocess
import sys

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.heartbeat import Flag

pytestmark = pytest.mark.cold

THIRD_PARTY = """
import sys
print(sorted({name.partition(".")[0] for name in sys.modules if name[0] != "_"} - sys.stdlib_module_names - {"zrun"}))
"""


def plain(stage: Stage) -> str:
    return subprocess.check_output([sys.executable, "train.py"], cwd=stage.folder, env=stage.variables(0), text=True)


def test_no_library_is_loaded_and_a_script_without_torch_is_watched(stage: Stage) -> None:
    stage.script(f"import time\ntime.sleep(0.2)  # the watcher runs meanwhile\n{THIRD_PARTY}")
    assert stage.run("train.py") == 0
    assert (stage.out(), stage.err()) == (plain(stage), "")
    assert Flag.RECORDER | Flag.FINISHED | Flag.THREADS_JOINED in stage.heartbeat().read().flags


@pytest.mark.parametrize("last_words", ["atexit.register(os._exit, 0)", "finalized = Finalized()"])
def test_a_flag_is_raised_between_the_exit_handlers_and_the_teardown(stage, last_words):
    stage.script(f"import atexit, os\nclass Finalized:\n    def __del__(self): os._exit(0)\n{last_words}\n")
    assert stage.run("train.py") == 0
    assert (Flag.EXIT_HANDLERS_DONE in stage.heartbeat().read().flags) == last_words.startswith("finalized")


@pytest.mark.parametrize("handler", ["print", "signal.SIG_IGN"])
def test_that_flag_is_not_raised_for_a_script_that_survives_a_sigterm(stage, handler):
    stage.script(f"import signal\nsignal.signal(signal.SIGTERM, {handler})\n")
    assert stage.run("train.py") == 0
    assert Flag.EXIT_HANDLERS_DONE not in stage.heartbeat().read().flags


@pytest.mark.parametrize(
    ("opening", "is_awaited"),
    [
        ("gzip.open('log.gz', 'wb')", True),
        ("os.open('native', os.O_RDWR | os.O_CREAT)", True),
        ("open(__file__)", False),
        ("tempfile.TemporaryFile()", False),
        ("logging.FileHandler('closed-at-exit')", False),
    ],
)
def test_that_flag_is_not_raised_while_the_script_has_an_output_open(stage, opening, is_awaited):
    stage.script(f"import gzip, logging, os, tempfile\nfile = {opening}\n")
    assert stage.run("train.py") == 0
    assert (Flag.EXIT_HANDLERS_DONE not in stage.heartbeat().read().flags) == is_awaited


def test_files_named_like_standard_modules_are_the_scripts_and_not_zruns(stage: Stage) -> None:
    names = ("queue", "secrets", "random", "select", "json", "statistics")
    for name in names:
        stage.script("MINE = True", f"{name}.py")
    stage.script(f"print([hasattr(__import__(name), 'MINE') for name in {names}])\n")
    expected = plain(stage)
    with (stage.folder / "train.py").open("a") as script:
        script.write("import json, zrun.formats.logs.files as late\nassert late.json.loads('1') and json.MINE\n")
    assert stage.run("train.py") == 0, stage.story()
    assert stage.become() == 0, stage.story()
    assert (stage.out(), stage.err()) == (expected * 2, "")


def test_seeds_set_before_torch_is_imported_stay_and_the_api_may_be_the_first_import(stage: Stage) -> None:
    stage.script(
        """
        import random, numpy
        random.seed(5)
        numpy.random.seed(5)
        from zrun.state.data.loader import Loader
        import torch
        assert random.random() == random.Random(5).random()
        assert numpy.random.rand() == numpy.random.RandomState(5).rand()
        assert torch.initial_seed() == 0
        """
    )
    assert stage.run("train.py") == 0, stage.story()
    assert stage.err() == ""
    assert Flag.RECORDER in stage.heartbeat().read().flags
