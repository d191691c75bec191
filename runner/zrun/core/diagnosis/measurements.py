"""What a rank and its agent have measured around a failure. It words the verdict, and decides nothing."""

from typing import TypedDict

from zrun.core.diagnosis.script_import import ScriptImport


class GpuSteps(TypedDict):
    """The bytes that torch had allocated on a rank's GPU in the steps that this process completed."""

    early_resting: int
    """The allocation between two of the first steps, once the optimizer had its state."""
    early_peak: int
    resting: int
    """The allocation between the latest steps."""
    peak: int


class LoaderPass(TypedDict):
    """One iteration of a rank over its training loader."""

    step: int
    """The steps that were complete when it began."""
    length: int | None
    """`len(loader)`, if that is known."""
    batches: int
    """How many batches it has given so far."""
    has_ended: bool


class Updates(TypedDict):
    """How often a rank's process had called `optimizer.step()` when it stalled in `step`."""

    step: int
    count: int


class Measurements(TypedDict, total=False):
    """A key is missing if its value is unknown or does not apply. Journals store it, as part of a Failure."""

    inside: str
    """The library function that the rank's stack showed below the user's line."""
    working: bool
    """The rank was computing, or reading or writing files, when the evidence was collected."""
    awaited_samples: str
    """`samples 4, 5`, if the rank was waiting for its loader's workers to read those. Otherwise it is empty."""
    timeout_s: float
    """The shortest timeout that the script has given a process group."""
    timeout_libraries: list[str]
    """The packages through which the script created that group."""
    shm_bytes: int
    """The size of /dev/shm, if the error is one that a lack of it causes."""
    workers_bytes: int
    """The host memory of the rank's loader workers and other children."""
    visible_gpus: int
    """How many GPUs the rank sees, if the error is one that too few of them cause."""
    local_ranks: int
    """The number of ranks on its node, if that is known to exceed `visible_gpus`."""
    gpu_steps: GpuSteps
    expandable_segments: bool
    """The allocator's option of that name is set."""
    exit_condition: str
    """The `if` around the script's call of `sys.exit`, with its line."""
    failed_import: ScriptImport
    """The import of the script in which a loader's worker or the fork server has died."""
    loader_passes: list[LoaderPass]
    updates: Updates
