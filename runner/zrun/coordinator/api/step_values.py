# ruff: noqa: FAST003 - {job} in a path is read by the dependency that finds the job
"""The route that gives a chart a metric's single values."""

import asyncio
from typing import Annotated, Any

from fastapi import APIRouter, Query

from zrun.coordinator.api.responses import StepValues
from zrun.coordinator.jobs.chart_columns import AXES, to_columns
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.errors import NotFoundError, UsageError
from zrun.formats.metrics.step_values import read_step_values

Step = Annotated[int, Query(ge=0, le=2**62)]


def add_step_values(router: APIRouter, requested_job: Any) -> None:
    one_at_a_time = asyncio.Lock()  # so that many charts cannot take all the threads

    @router.get("/api/jobs/{job}/values")
    async def values(metric: str, first: Step, last: Step, record: JobRecord = requested_job) -> StepValues:
        """Return a metric's value at each step from `first` to `last`, from the records that `zrun metrics` exports."""
        if metric in AXES:
            raise UsageError(f"{metric} is the name of an axis", "`zrun metrics` exports all values")
        try:
            async with one_at_a_time:
                points = await asyncio.to_thread(read_step_values, record.folder, metric, range(first, last + 1))
        except OSError as error:
            raise NotFoundError(f"cannot read the metrics of {record.id}: {error.strerror}") from error
        columns = to_columns(points)
        columns["step"] = [point.x for point in points]
        del columns["at_s"]
        return {"job": record.id, "columns": columns}
