"""The hooks of a process that the script has started, without starting one."""

import multiprocessing
from unittest.mock import Mock

import torch

from zrun.core.hooks import patches
from zrun.worker.spawned import joining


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
