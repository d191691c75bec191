"""A Session that resumes with another learning rate."""

import pytest
import torch.distributed as dist
from tests.support.state.scripts import Run, loop

from zrun.core.errors import CheckpointError


@pytest.fixture(autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def script(rate):
    setup = f"""
    optimizer = torch.optim.Adam(model.parameters(), lr={rate})
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    """
    return loop(setup, "seen.append(optimizer.param_groups[0]['lr'])\nscheduler.step()", extras="scheduler=scheduler")


def test_a_new_rate_is_refused_and_then_applied_once(tmp_path):
    run = Run(tmp_path)
    run.attempt(script(0.1), save=4)
    run.seen.clear()
    with pytest.raises(CheckpointError, match=r"lr of group 0 was 0\.1, not 0\.01") as error:
        run.attempt(script(0.01))
    assert "--allow-changed optimizer" in error.value.hint

    allowed = {"allow_changed": ["optimizer"], "requested_attempt": 3}
    run.attempt(script(0.01), crash=7, **allowed)
    run.attempt(script(0.01), save=8, **allowed)
    assert run.attempt(script(0.01), crash=11, requested_attempt=5) == []
    assert run.seen == pytest.approx([0.01 * 0.9**step for step in (4, 5, 4, 5, 6, 7, 8, 9)])
