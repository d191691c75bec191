"""Combines the GPU monitor, the site's health command and the container's memory into the node's health."""

import asyncio
import shutil
import time
from collections.abc import Callable

from msgspec.structs import replace

from zrun.agent.host.container_memory import ContainerMemory
from zrun.agent.host.gpu_monitor import GpuMonitor, GpuSample
from zrun.agent.host.health_command import HealthCommand
from zrun.core import env
from zrun.wire.report import JobReport, Vitals


class HardwareMonitor:
    """Runs the hardware checks in the background. `gpu_monitor` is None on a node without NVIDIA's tools."""

    def __init__(self, changed: Callable[[], None]) -> None:
        """`changed` is called when a check finds a problem, or finds that one is gone."""
        self.gpu_monitor = GpuMonitor(changed) if shutil.which("nvidia-smi") else None
        self.command = HealthCommand(env.get(env.HEALTH_COMMAND), changed)
        self.container = ContainerMemory()

    async def run(self) -> None:
        await asyncio.gather(*(part.run() for part in (self.gpu_monitor, self.command) if part), return_exceptions=True)

    def add_to(self, vitals: Vitals) -> Vitals:
        """Return `vitals` with the latest results of the checks."""
        sample = self.gpu_monitor.sample if self.gpu_monitor else GpuSample()
        problem = self._describe_problems(sample)
        return replace(
            vitals,
            unfit=problem or vitals.unfit,
            hardware_problem=problem,
            gpu_readings=sample.gpus,
            throttled_gpus=sample.throttled,
            near_memory_limit=self.container.near_limit(time.monotonic()),
        )

    def add_to_job(self, report: JobReport, selection: str | None) -> JobReport:
        """Return a job's report with what differs for ranks whose CUDA_VISIBLE_DEVICES is `selection`."""
        sample = self.gpu_monitor.sample if self.gpu_monitor else GpuSample()
        seen = sample.seen_with(selection)
        report = replace(report, gpus_work=any(gpu.index in sample.working for gpu in seen.gpus))
        hidden_gpus = [gpu.index for gpu in sample.gpus if gpu not in seen.gpus]
        if not hidden_gpus:
            return report
        return replace(report, hidden_gpus=hidden_gpus, hardware_problem=self._describe_problems(seen))

    def _describe_problems(self, sample: GpuSample) -> str:
        return "; ".join(filter(None, [*sample.problems, self.command.problem]))
