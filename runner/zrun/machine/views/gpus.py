"""Builds the JSON view of a node's GPUs."""

from typing import cast

from msgspec.structs import asdict

from zrun.machine.views.schema import GpuStatus
from zrun.wire.report import Vitals


def gpu_statuses(vitals: Vitals) -> list[GpuStatus]:
    return [cast("GpuStatus", asdict(gpu)) for gpu in vitals.gpu_readings]
