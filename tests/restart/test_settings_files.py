"""Which of the files that a script opens define its training."""

import os
import py_compile
from pathlib import Path
from types import SimpleNamespace

from tests.worker.hooked import install

from zrun.core import sources as record
from zrun.core.host import storage_thread
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.launch.launch_output import describe_results
from zrun.restart import sources
from zrun.watch.rank.context import RankContext

__all__ = ["install"]


def test_settings_are_small_text_files_that_are_read_before_training_and_never_written(tmp_path, monkeypatch, install):
    monkeypatch.chdir(tmp_path)
    settings, named = (
        ["settings.json", "conf/model.yaml", "prompt.txt", "hparams"],
        ["prompt.txt", "weights.pt", "log.txt"],
    )
    others = [".cache/a.json", "progress.json", "best.json", "large.json", "weights.pt", "log.txt"]
    for path in map(Path, [*settings, *others, "late.json"]):
        path.parent.mkdir(exist_ok=True)
        path.write_bytes({"weights.pt": b"\0", "large.json": b"1" * (2 << 20)}.get(path.name, b"1"))
    rank, done = RankContext(0, 1, 1, RankSettings()), []
    install(rank, "settings-files")
    rank.heartbeat = SimpleNamespace(completed_step=done.__len__)
    monkeypatch.setattr(
        sources, "_on_first_rank", [sources.Sources(place := record.locate(tmp_path / "run", 0), named)]
    )
    monkeypatch.setattr(sources, "_on_any_rank", sources._on_first_rank)

    for name in (*settings, *others):
        Path(name).read_bytes()
    done.append(1)
    Path("late.json").read_bytes()
    for name in ("progress.json", "log.txt", "best.tmp"):
        Path(name).write_text("2")
    Path("best.tmp").replace("best.json")
    for folder in (".cache", "conf"):
        sources.writes_to(tmp_path / folder)
    monkeypatch.setattr(sources, "_on_any_rank", [])
    for name in (*settings, *others, "late.json"):
        Path(name).write_text("edited")
    assert sources.Sources(place).detect_edited_files() == list(record.hash_files(settings))
    assert [file for file, digest in record.read(place).items() if digest == record.OUTPUT] == [str(tmp_path / "conf")]


def test_a_file_that_another_rank_rewrites_is_not_edited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first, other = (sources.Sources(record.locate(tmp_path / "run", rank)) for rank in (0, 1))
    for name in ("settings.json", "status.json"):
        Path(name).write_text("1")
        first.note_file_read(name)
        Path(name).write_text("2")
    other.note_file_written("status.json")
    assert first.detect_edited_files() == [str(tmp_path / "settings.json")]


def test_a_data_set_does_not_hide_the_settings_that_are_read_after_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    watched = sources.Sources(place := record.locate(tmp_path / "run", 0))
    for name in (*(f"{number}.txt" for number in range(200)), "settings.yaml"):
        Path(name).write_text("1")
        watched.note_file_read(name)
    assert len(record.read(place)) == 65
    assert str(tmp_path / "settings.yaml") in record.read(place)


def test_a_new_log_that_the_script_also_reads_is_a_result(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    watched = sources.Sources(record.locate(tmp_path / "run", 0), marks_new_files=True)
    watched.note_file_written("train.log")
    with Path("train.log").open("w", buffering=1) as log:
        watched.note_file_read("train.log")
        log.write("step 1\n")
    assert watched.detect_edited_files() == []
    assert list(describe_results(RunFolder(tmp_path / "run"))) == [str(tmp_path / "train.log")]


def test_a_stalled_run_directory_does_not_block_the_script(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(storage_thread, "STALL_S", 0.05)
    watched = sources.Sources(place := record.locate(tmp_path / "run", 0), marks_new_files=True)
    run = RunFolder(tmp_path / "run")
    stalled = run.result_flag(str(tmp_path / "first.txt"))
    stalled.parent.mkdir(parents=True)
    os.mkfifo(stalled)  # opening it blocks until there is a reader
    Path("settings.json").write_text("1")

    watched.note_file_written("first.txt")
    watched.note_file_written("second.txt")
    watched.note_file_read("settings.json")
    assert not place.exists()

    assert stalled.read_text() == str(tmp_path / "first.txt")
    watched._storage.finish()
    assert run.result_flag(str(tmp_path / "second.txt")).exists()
    assert list(record.read(place)) == [str(tmp_path / "settings.json")]


def test_a_module_is_recorded_if_python_opens_only_its_bytecode(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    place = record.locate(tmp_path / "run", 0)
    rank_sources = sources.Sources(place)
    for file in map(Path, ["experiment.py", "site-packages/library.py"]):
        file.parent.mkdir(exist_ok=True)
        file.write_text("RATE = 1")
        rank_sources.note_file_read(py_compile.compile(str(file)))
    assert list(record.read(place)) == [str(tmp_path / "experiment.py")]
