"""Which of the files that a script opens define its training for a later launch."""

import py_compile
import runpy
import threading
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

import pytest
from tests.restart.edited_jobs import job, make, use
from tests.worker.hooked import install

from zrun.core.host import storage_thread
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.formats.inputs import record
from zrun.launch.launch_output import describe_results
from zrun.launch.runs import edited_sources
from zrun.migrations.input_records import read_inputs
from zrun.restart.inputs import hooks
from zrun.restart.inputs.edits import was_edited
from zrun.watch.rank.context import RankContext

__all__ = ["install", "job"]


def folder_of(job):
    job.outside()
    return RunFolder(job.root / "run")


def absolute(*names):
    return [str(Path(name).absolute()) for name in names]


def test_settings_are_small_text_files_that_are_read_before_training_and_never_written(job):
    settings = ["settings.json", "conf/model.yaml", "prompt.txt", "hparams"]
    others = [".cache/a.json", "progress.json", "best.json", "large.json", "weights.pt", "log.txt", "../far.json"]
    for path in map(Path, [*settings, *others, "late.json"]):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes({"weights.pt": b"\0", "large.json": b"1" * (2 << 20)}.get(path.name, b"1"))
    job.start(1, "prompt.txt", "weights.pt", "log.txt")

    for name in (*settings, *others):
        Path(name).read_bytes()
    job.steps.append(1)
    Path("late.json").read_bytes()
    for name in ("progress.json", "log.txt", "best.tmp"):
        Path(name).write_text("2")
    Path("best.tmp").replace("best.json")
    for folder in (".cache", "conf"):
        hooks.writes_to(Path(folder).absolute())
    for name in (*settings, *others, "late.json"):
        job.edit(name, "edited")
    assert edited_sources(folder_of(job)) == absolute(*settings)
    assert [read_inputs(folder_of(job)).output] == absolute("conf")


def test_a_file_that_another_rank_rewrites_is_not_edited(job):
    make("settings.json", "status.json")
    job.start()
    use("settings.json")
    use("status.json")
    job.start(node="b", place=1)
    Path("status.json").write_text("2")
    job.edit("settings.json")
    assert edited_sources(folder_of(job)) == absolute("settings.json")


def test_only_what_rank_0_reads_counts_even_if_another_rank_was_first(job):
    job.start(place=1)
    use("settings.yaml")
    use("model.py")
    job.start()
    use("settings.yaml")
    assert list(read_inputs(folder_of(job)).sources) == absolute("train.py", "settings.yaml")


def test_a_data_set_does_not_hide_the_settings_that_are_read_after_it(job):
    names = [*(f"{number}.txt" for number in range(200)), "settings.yaml"]
    make(*names)
    job.start()
    for name in names:
        use(name)
    assert list(read_inputs(folder_of(job)).sources) == absolute("train.py", "settings.yaml")


def test_a_new_log_that_the_script_also_reads_is_a_result(job):
    job.start()
    with Path("train.log").open("w", buffering=1) as log:
        use("train.log")
        log.write("step 1\n")
    job.steps.append(1)
    Path("scores.csv").write_text("1")
    assert edited_sources(folder_of(job)) == []
    assert list(describe_results(folder_of(job))) == absolute("scores.csv", "train.log")


def test_a_stalled_run_directory_does_not_block_the_script(job, monkeypatch):
    monkeypatch.setattr(storage_thread, "STALL_S", 0.05)
    job.start()
    recorder = hooks.current_listener().recorder
    answers = threading.Event()
    append = record.append
    monkeypatch.setattr(record, "append", lambda *arguments: answers.wait(60) and append(*arguments))

    Path("first.txt").touch()
    Path("second.txt").touch()
    use("settings.yaml")
    assert read_inputs(folder_of(job)).results == set()

    answers.set()
    recorder._writer.finish()
    assert read_inputs(folder_of(job)).results == set(absolute("first.txt", "second.txt"))
    assert list(read_inputs(folder_of(job)).sources) == absolute("train.py", "settings.yaml")


def test_a_module_is_recorded_if_python_opens_only_its_bytecode(job):
    files = absolute("experiment.py", "site-packages/library.py")
    make(*files)
    for file in files:
        py_compile.compile(file)
    job.start()
    for file in files:
        SourceFileLoader("module", file).exec_module(ModuleType("module"))
    assert list(read_inputs(folder_of(job)).sources) == absolute("train.py", "experiment.py")


def test_edits_to_imported_user_modules_are_found(job):
    names = ("edited.py", "touched.py", "generated.py", "site-packages/library.py")
    make(*names)
    job.start()
    for file in absolute(*names):
        runpy.run_path(file)
    for name, text in zip(names, ["RATE = 2\n", "RATE = 1\n", "", "RATE = 2\n"], strict=True):
        job.edit(name, text)
    Path("generated.py").unlink()
    assert edited_sources(folder_of(job)) == absolute("edited.py")


def test_an_edit_that_an_attempt_has_taken_is_none_for_the_next_launch(job):
    job.start()
    use("model.py")
    job.edit("model.py")
    assert edited_sources(folder_of(job)) == absolute("model.py")
    job.start(2, requested=2)  # it ends before the import
    assert was_edited()
    assert edited_sources(folder_of(job)) == []
    job.edit("model.py", "RATE = 3\n")
    assert edited_sources(folder_of(job)) == absolute("model.py")


@pytest.mark.parametrize("name", ["model.py", "settings.yaml"])
def test_without_edited_files_a_restart_only_reports_the_edit(job, install, name):
    settings = RankSettings(disable_hooks=["edited-files"])
    install(RankContext(0, 1, 1, settings), "edited-files", "settings-files")
    job.start()
    use(name)
    job.edit(name)
    assert edited_sources(folder_of(job)) == absolute(name)
    assert job.start(2).changes is None
    assert job.reported_edits == [f"{Path(name).absolute()} was edited since the previous attempt"]
