"""A Lightning script that puts its new learning rate into the restored optimizer itself."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from zrun.core.ipc.settings import RankSettings
from zrun.integrations.lightning import fit_call
from zrun.restart.resume import source
from zrun.restart.resume.optimizer_settings import Built, OptimizerSettings


@pytest.mark.parametrize("allowed", [[], ["optimizer"]])
def test_the_rate_of_on_train_start_holds_without_a_warning(monkeypatch, allowed):
    optimizer = torch.optim.AdamW([torch.zeros(1)], lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    rank = Mock(rank=0, attempt=1, settings=RankSettings(allow_changed=allowed))
    settings = OptimizerSettings(rank)
    settings.built = Built.of([optimizer], [scheduler], lambda: 8)
    group = optimizer.param_groups[0]
    group.update(lr=0.1, initial_lr=0.1)  # Lightning's load

    checkpoints = Mock(optimizer_settings=settings, find_entry=lambda _: {})
    guards = Mock(checkpoints=SimpleNamespace(call=lambda function, *args: function(*args)))
    monkeypatch.setattr(fit_call, "fit_of", lambda _: fit_call.FitCall(checkpoints=checkpoints, guards=guards))
    monkeypatch.setattr(source, "current_rank", lambda: rank)
    fit_call._on_run_start(lambda _: group.update(lr=0.01), Mock(trainer=Mock(ckpt_path="base.ckpt")))
    assert (group["lr"], rank.warn.called) == (0.01, False)
