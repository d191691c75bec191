"""Converts series.json, the data of a job's charts."""

from typing import Any

from zrun.core.release import is_stamped
from zrun.formats.metrics.losses import loss_priority


def upgrade_series(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the file's contents with all of today's keys. `usage` and `time` are None if they were not charted.

    zrun 0.1.0 and 0.2.0 wrote only `every_s`, `saving_s` and columns of samples.
    """
    if is_stamped(stored):
        return stored
    series = {"steps_per_point": 1, "usage": None, "time": None, "omitted": False} | stored
    if "saving_by_attempt" not in stored:
        # Releases up to 0.6.0 stored only the total. It goes under attempt 0, which stands for an unknown one.
        series["saving_by_attempt"] = {"0": stored["saving_s"]}
    if "loss" not in stored:
        series["loss"] = _last_sampled_loss(stored["columns"])
    return series


def _last_sampled_loss(columns: dict[str, list[Any]]) -> dict[str, Any] | None:
    """The samples hold the latest values, with a gap for a non-finite one, so only the last sample counts."""
    name = max(columns, key=loss_priority)
    if not loss_priority(name) or not columns[name] or columns[name][-1] is None:
        return None
    return {"name": name, "step": int(columns["step"][-1]), "value": float(columns[name][-1])}
