"""Keeps the agent's view of its GPUs current, by way of the child process in nvml_reader.py."""

import asyncio
import contextlib
import importlib.metadata
import subprocess
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from zrun.agent.host.children import child_process, output_lines
from zrun.agent.host.gpus import is_selected
from zrun.core.interpreters import own_command
from zrun.core.support import is_older_version
from zrun.wire.report import GpuReading

READER: Final = tuple(own_command("zrun.agent.host.nvml_reader"))
SAMPLE_S: Final = 5.0
TIMEOUT_S: Final = 60.0
RESPAWN_S: Final = 60.0
RELEASE_S: Final = 30.0
"""How long a restart waits for the previous attempt's GPU memory."""
_RELEASE_POLL_S: Final = 0.05
_MEMORY_SLACK_BYTES: Final = 1 << 30


class GpuSample(msgspec.Struct, frozen=True):
    """One reading of all GPUs. `problem` concerns the driver as a whole."""

    gpus: tuple[GpuReading, ...] = ()
    problem: str = ""
    throttled: dict[str, str] = {}
    """Why the driver has lowered a GPU's clock, by the GPU's index."""
    working: tuple[int, ...] = ()
    """The indices of the GPUs that read or write their memory."""
    uuids: dict[int, str] = {}
    reader_failure: str = ""
    """Why there are no readings, if the reader has failed before its first. That says nothing about the GPUs."""

    def seen_with(self, selection: str | None) -> "GpuSample":
        """Return the readings of the GPUs that this value of CUDA_VISIBLE_DEVICES leaves visible."""
        if "MIG-" in (selection or ""):  # the instance may be a part of any of them
            return self
        gpus = tuple(gpu for gpu in self.gpus if is_selected(selection, gpu.index, self.uuids.get(gpu.index, "")))
        return msgspec.structs.replace(self, gpus=gpus)

    @property
    def problems(self) -> list[str]:
        of_gpus = [f"GPU {gpu.index}: {gpu.problem}" for gpu in self.gpus if gpu.problem]
        return [self.problem, *of_gpus] if self.problem else of_gpus


def read_once() -> GpuSample:
    """Take one sample, blocking. Raises subprocess.TimeoutExpired."""
    process = subprocess.run(READER, input="\n", capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    sample = next(filter(None, map(_parse, process.stdout.splitlines())), None)
    return sample or _without_readings(process.stderr.strip().rpartition("\n")[2])


def _without_readings(last_line: str) -> GpuSample:
    """Describe a reader that has ended with this line, and without any sample."""
    if not last_line:
        return GpuSample()
    failure = f"the GPUs' health is not checked: {last_line[:300]}"
    # Before version 12, this package has its own module `pynvml`, which hides that of nvidia-ml-py.
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        if is_older_version(version := importlib.metadata.version("pynvml"), "12.0"):
            failure += f"; pynvml {version} hides nvidia-ml-py, so upgrade it, or install zrun apart"
    return GpuSample(reader_failure=failure)


def _parse(line: str) -> GpuSample | None:
    try:
        return msgspec.json.decode(line, type=GpuSample)
    except msgspec.DecodeError:
        return None


class GpuMonitor:
    """Samples the GPUs through a child process, so that a hung driver cannot block the agent.

    Each newline that is written to the child asks for one sample, which comes back as a line of JSON. `sample` is the
    latest reading, and `changed` is called when its problems change.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self.sample = GpuSample()
        self._changed = changed
        self._requests: asyncio.StreamWriter | None = None
        self._answered = asyncio.Event()

    async def run(self) -> None:
        """Sample until cancelled. A reader that crashes says nothing about the GPUs, and is started again."""
        while True:
            last_line = ""
            with contextlib.suppress(OSError):
                async with child_process(READER, stdin=subprocess.PIPE) as child:
                    last_line = await self._follow(child)
            # The reader has ended. Its readings would go stale, but a known problem must stay visible.
            if not self.sample.problems:
                self._publish(_without_readings(last_line))
            await asyncio.sleep(RESPAWN_S)

    async def refresh(self) -> None:
        """Wait for a new sample, unless no reader is running."""
        if self._requests is not None:
            self._answered.clear()
            self._requests.write(b"\n")
            await self._answered.wait()

    def memory_used(self, selection: str | None = None) -> dict[int, int]:
        return {gpu.index: gpu.memory_used_bytes for gpu in self.sample.seen_with(selection).gpus}

    async def wait_for_release(self, baseline: Mapping[int, int]) -> list[int]:
        """Wait until each GPU's used memory is back near its `baseline`, in bytes. Return the GPUs that time out."""
        occupied_gpus: list[int] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_S):
                while not self.sample.problem:  # a failed driver gives no readings to wait for
                    await self.refresh()
                    used = self.memory_used()
                    occupied_gpus = [
                        gpu for gpu, before in baseline.items() if used.get(gpu, 0) > before + _MEMORY_SLACK_BYTES
                    ]
                    if not occupied_gpus:
                        break
                    await asyncio.sleep(_RELEASE_POLL_S)
        return occupied_gpus

    async def _follow(self, child: asyncio.subprocess.Process) -> str:
        """Publish the reader's samples until it ends. If it gives none, return its last line."""
        last_line = ""
        has_answered = False
        self._requests = child.stdin
        asking = asyncio.create_task(self._ask_periodically())
        try:
            async for line in output_lines(child):
                last_line = line
                if (sample := _parse(line)) is not None:
                    has_answered = True
                    self._publish(sample)
                    self._answered.set()
        finally:
            asking.cancel()
            self._requests = None
            self._answered.set()  # wakes anyone who waits in `refresh`
        return "" if has_answered else last_line

    async def _ask_periodically(self) -> None:
        """A stuck reader is kept: it may be unkillable, and a replacement would block in the same call."""
        while True:
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    await self.refresh()
            except TimeoutError:
                self._publish(GpuSample(problem=f"the GPU driver did not answer within {TIMEOUT_S:g} s"))
            await asyncio.sleep(SAMPLE_S)

    def _publish(self, sample: GpuSample) -> None:
        before = self.sample
        self.sample = sample
        if sample.problems != before.problems:
            self._changed()
