"""The attempts' last progress in series.json, from which a new coordinator continues the goodput."""

from zrun.coordinator.jobs.series import Series, read_loss
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.standstill import LastProgress, Standstill

STORED = """{
    "every_s": 1.0, "steps_per_point": 1, "saving_s": 0.0, "saving_by_attempt": {},
    "columns": {"step": [], "step_s": [], "attempt": [], "at_s": []},
    "usage": null, "time": null, "loss": null, "omitted": false,
    "stalled": {"1": {"step": 120, "running_s": 61.5}}, "running": {"2": {"step": 300, "running_s": 90.25}}
}"""


def test_the_loss_is_read_with_its_rank(tmp_path):
    loss = '{"name": "loss", "step": 300, "value": 1.25, "rank": 3}'
    (tmp_path / "series.json").write_text(STORED.replace('"loss": null', f'"loss": {loss}'))
    assert read_loss(RunFolder(tmp_path)) == {"name": "loss", "step": 300, "value": 1.25, "rank": 3}


def test_the_last_progress_is_read(tmp_path):
    (tmp_path / "series.json").write_text(STORED)
    series = Series(RunFolder(tmp_path), None)
    assert series.standstill == Standstill(stalled={1: LastProgress(120, 61.5)})
    assert series.running == {2: LastProgress(300, 90.25)}
