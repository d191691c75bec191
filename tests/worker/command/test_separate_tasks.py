"""Tasks of srun that cannot start again go on as they are, and the first one says why."""

import multiprocessing
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import FileStore, PrefixStore, TCPStore

from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.worker.command.launcher_hooks import script_start, srun

WARNING = "zrun: warning: srun's tasks stay separate jobs, without snapshots or a common restart, because {}\n"


@pytest.fixture
def meet(tmp_path, monkeypatch, capsys):
    """`meet(store, **fields)` brings two tasks to their first group, and returns what they print."""
    (tmp_path / "train.py").touch()
    start = script_start.ScriptStart(["train.py"], str(tmp_path), {"SLURM_STEP_NUM_TASKS": "2"})
    monkeypatch.setattr(script_start, "_start", [start])
    monkeypatch.setattr(srun, "armed_rank", lambda: None)
    monkeypatch.setattr(script_start, "run_again", lambda *_, **__: pytest.fail("a task has started again"))
    monkeypatch.setattr(multiprocessing, "active_children", list)  # other tests may have left some

    def meet(store, **fields):
        folder = CommandFolder(tmp_path / "command")
        folder.create(CommandContext([], "train", str(tmp_path), str(tmp_path), sys.executable, fields=fields))
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda rank: srun._join_tasks(folder, PrefixStore("0", store), rank, 2, set()), (0, 1)))
        return capsys.readouterr().err

    return meet


def test_tasks_that_meet_through_a_file(meet, tmp_path):
    assert meet(FileStore(str(tmp_path / "store"), 2)) == WARNING.format("their group does not meet at a TCP port")


def test_observed_tasks(meet):
    printed = meet(TCPStore("127.0.0.1", 0, is_master=True), observe=True)
    assert printed == WARNING.format("zrun only observes, and so does not run their script again")


def test_tasks_with_running_processes(meet, monkeypatch):
    monkeypatch.setattr(multiprocessing, "active_children", lambda: [multiprocessing.Process()])
    printed = meet(TCPStore("127.0.0.1", 0, is_master=True))
    assert printed == WARNING.format("their script has started processes, which would then run twice")
