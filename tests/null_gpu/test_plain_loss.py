"""Recording a loop's loss neither waits for the GPU nor breaks the capture of a graph."""

import json

import pytest
from tests.null_gpu.conftest import SCRIPTS
from tests.worker.stage import Stage

from zrun.formats.metrics.records import read_records


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
def test_the_losses_arrive_without_a_wait(null_gpu_env, tmp_path):
    stage = Stage(tmp_path / "stage", 1, env=null_gpu_env() | {"ZRUN_RUN_DIR": str(tmp_path)})
    try:
        assert stage.run(SCRIPTS / "plain_loss.py") == 0, stage.story()
    finally:
        stage.end()
    assert '{"waits": 0}' in stage.out()
    assert stage.notes("warning") == []
    recorded = [(record.step, record.values) for record in read_records([stage.logs / "rank-0.metrics"])]
    assert recorded == [(step, {"backward_loss": step}) for step in range(1, 7)]
    after_save, rates = sorted(tmp_path.glob("audit/steps-of-attempt-*/*"))
    assert json.loads(rates.read_text().splitlines()[0]) == {"updates": [[1, [0.1]]]}
    steps = [json.loads(line)["parts"] for line in after_save.read_text().splitlines()]
    assert [(parts["losses"]["loss"], "torch 0" in parts["generators"]) for parts in steps] == [
        (step / 2, True) for step in (1, 2, 3)
    ]


@pytest.mark.long
@pytest.mark.cold
@pytest.mark.timeout(900)
def test_the_losses_of_a_session_arrive_without_a_wait(null_gpu_env, tmp_path):
    stage = Stage(tmp_path / "stage", 1, env=null_gpu_env() | {"ZRUN_RUN_DIR": str(tmp_path)})
    try:
        assert stage.run(SCRIPTS / "session_loss.py") == 0, stage.story()
    finally:
        stage.end()
    assert '{"waits": 0, "is_behind": true}' in stage.out()
    assert stage.notes("warning") == []
    recorded = [(record.step, record.values) for record in read_records([stage.logs / "rank-0.metrics"])]
    assert recorded == [(step, {"backward_loss": step}) for step in range(1, 7)]
