"""The record of the optimizer's settings in a saved state and in the ledger, as release 0.11.0 writes it."""

from unittest.mock import Mock

import pytest
import torch

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.restart.resume.optimizer_settings import KEY, Built, OptimizerSettings

SAVED = {
    "optimizer": {
        "groups": [{"lr": 0.1, "betas": [0.9, 0.999], "eps": 1e-08, "weight_decay": 0}],
        "global_batch": 8,
        "allowed_in": ["train-0fc64f", 2],
        "release": "0.11.0",
    }
}


@pytest.mark.parametrize(("requested", "allowed", "rate"), [(3, [], None), (3, [KEY], 0.02), (2, [KEY], 0.01)])
def test_a_state_has_its_optimizers_settings(monkeypatch, requested, allowed, rate):
    monkeypatch.setenv(env.JOB, "train-0fc64f")
    optimizer = torch.optim.Adam([torch.zeros(1)], lr=0.2)
    job = RankSettings(allow_changed=allowed, requested_attempt=requested)
    settings = OptimizerSettings(Mock(rank=0, attempt=3, settings=job))
    settings.built = Built.of([optimizer], [], lambda: 8)
    optimizer.param_groups[0]["lr"] = 0.01
    settings.resume(SAVED[KEY])
    assert settings.refused_changes == ("" if allowed else "lr of group 0 was 0.1, not 0.2")
    assert optimizer.param_groups[0]["lr"] == pytest.approx(rate or 0.01)


def test_a_state_says_that_its_script_has_set_the_rate():
    optimizer = torch.optim.Adam([torch.zeros(1)], lr=0.2)
    settings = OptimizerSettings(Mock(rank=0, attempt=3, settings=RankSettings(allow_changed=[KEY])))
    settings.built = Built.of([optimizer], [], lambda: 8)
    optimizer.param_groups[0]["lr"] = 0.01
    settings.resume(SAVED[KEY] | {"rate_set_by_script": True})
    assert optimizer.param_groups[0]["lr"] == 0.01
