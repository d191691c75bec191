"""The hooks of a process that the script has started, without starting one."""

import multiprocessing
import pickle
from unittest.mock import Mock

import torch

from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned import joining, starts


def test_a_library_may_look_up_the_bootstrap_on_the_class(monkeypatch):
    """coverage does so when it is imported."""
    warn = Mock()
    monkeypatch.setattr(patches, "warn_once", warn)
    original = multiprocessing.Process._bootstrap
    hooks = patches.acquire("worker-errors")
    joining._Process().hook_run(hooks)
    try:
        assert multiprocessing.Process._bootstrap is original
    finally:
        hooks.remove()
    warn.assert_not_called()


def test_a_process_whose_target_is_torch_save_works_for_the_script():
    assert not joining.serves_torch(multiprocessing.Process(target=torch.save))
    assert joining.serves_torch(multiprocessing.Process(target=torch.utils.data._utils.worker._worker_loop))


def test_the_invitation_names_no_class_that_another_python_may_lack(tmp_path, monkeypatch):
    """Python 3.13 pickles a Path as `pathlib._local.PosixPath`."""
    packages = set()

    class Reader(pickle.Unpickler):
        def find_class(self, module, name):
            packages.add(module.partition(".")[0])
            return super().find_class(module, name)

    monkeypatch.setenv(env.INVITATION, str(tmp_path / "invitation"))
    monkeypatch.setattr(starts.script_children, "has_group_or_session", lambda _: False)
    rank = RankContext(
        0, 1, 1, RankSettings(), event_writer=Mock(path=tmp_path / "notes"), stderr_spool=tmp_path / "err"
    )
    rank.heartbeat = Mock(completed_step=lambda: 0)
    starts._Spawner(rank).invite()
    with (tmp_path / "invitation").open("rb") as file:
        Reader(file).load()
    assert packages == {"zrun"}
