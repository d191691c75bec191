"""A job started from another run's checkpoint can restart without that checkpoint."""

import shutil
from collections.abc import Callable

import pytest
from tests.support.state.session import losses, toy
from tests.worker.stage import Stage

from zrun.core.ipc.settings import RankSettings
from zrun.formats.checkpoint.directory import scan


@pytest.mark.long
@pytest.mark.parametrize("known", [True, False])
def test_a_fault_before_the_first_save_costs_nothing_though_the_other_run_is_gone(
    make_stage: Callable[..., Stage], known: bool
) -> None:
    """`known`: whether the coordinator has heard of the job's own checkpoint when it orders the second attempt."""
    stage = make_stage(1, settings=RankSettings(save_every_steps=5))
    toy(stage, "sys.exit(3) if run.step == 6 else None")
    assert stage.launch("train.py", "8", "0").wait() == 3
    checkpoints = stage.folder / "checkpoints"
    path = str(checkpoints / "step-000005")
    told: list[dict[int, str]] = []
    for attempt, resume in ((2, path), (3, "auto" if known else path)):
        later = make_stage(1, attempt=attempt, settings=RankSettings(resume=resume))
        later.env["ZRUN_JOB"] = "other-5678"
        toy(later, f"sys.exit(3) if run.step == 7 and {attempt} == 2 else None")
        assert later.launch("train.py", "8", "0").wait() == (3 if attempt == 2 else 0), later.story()
        assert [f.step for f in scan(checkpoints)][-1] == 5
        told.append(losses(later.out()))
        for place in (checkpoints / ".zrun").glob("before-*"):
            shutil.rmtree(place)
    assert told[1][6] == told[0][6]
    assert sorted(told[1]) == [6, 7, 8]
