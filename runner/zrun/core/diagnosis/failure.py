"""The record of one rank's failure, and its wording in messages.

An agent builds it from the rank's exit, exception and last heartbeat. The coordinator journals it, and
zrun.decisions.root_cause compares the failures of all ranks to find the cause.
"""

from dataclasses import asdict, dataclass, field, fields
from typing import Any, TypedDict

from zrun.core.batches.bad_samples import BadSample, FailedRead
from zrun.core.batches.batch_id import is_content_id
from zrun.core.batches.step_data import BatchContents, EpochPlace
from zrun.core.compat import StrEnum
from zrun.core.diagnosis.dcp_errors import CHECKPOINT_EXCEPTION, summarize_checkpoint_exception
from zrun.core.diagnosis.device_errors import (
    DEVICE_CODES,
    device_error_code,
    logged_nccl_error,
    summarize,
    uncaught_message,
)
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.growth import Growth
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.errors import OptionConflict
from zrun.core.strings.text import escape_surrogates


class FailureKind(StrEnum):
    """How the rank ended."""

    RAISED = "raised"
    """An exception left the script (or was in flight when the rank died)."""
    EXITED = "exited"
    """Exit with a code that is not 0 and no exception."""
    SIGNALED = "signaled"
    """Killed by a signal that zrun did not send."""
    EARLY = "early-exit"
    """Exited with code 0 while the other ranks continued."""
    OOM = "oom"
    """Killed by the kernel for memory, or out-of-memory raised."""
    PREEMPTED = "preempted"
    """Killed by a signal that zrun did not send, and a notice on its node says why."""
    SETUP = "setup"
    """The job's `setup` commands failed on this node."""
    LAUNCH = "launch"
    """The workers could not be started at all (no python, address in use after all tries)."""
    NODE = "node"
    """The node's agent stalled or was cut off, or its shim died."""
    HUNG = "hung"
    """Named by the hang verdict."""
    ENDED_BY_US = "ended-by-us"
    """Stopped by zrun after another failure. Never a root cause."""


class OwnError(TypedDict):
    """The place at which zrun's own code has raised an exception by mistake."""

    where: str
    """The module and the line, as in `zrun.state.saves.saving:120`."""
    switch: str | None
    """The job field that turns this code off, as in `disable_hooks=state`, if there is one."""


@dataclass(frozen=True, slots=True)
class Failure:
    """One rank's failure. `at` is the Unix time of the exception or exit, on the node's clock.

    A negative `rank` means that the node itself has failed, as in its launch or setup. Only the first four fields are
    always known. `step` is the step under way, and the other steps refine it:

        situation                                 fields                       `headline` says
        an exception in step 61                   step=61                      step 61
        an exception after its update             after_step=61                after step 61
        a CUDA error, which surfaces late         step=61, device_step=58      one of steps 59-61
        a plain loop fails on its first batch     in_first_step                step 1

    Three fields name a step that is over. Say that an evaluation raises after step 61, which has only accumulated
    gradients since the update in step 60:

        completed_step=61   from the heartbeat, so known even without an exception; counts the attempt's progress
        after_step=61       from the report of the exception; words the messages
        boundary=60         where a retry can save, which it cannot while gradients are accumulating
    """

    rank: int
    node: str
    kind: FailureKind
    at: float

    # How the process ended
    exit_code: int | None = None
    signal: str | None = None
    exception: str | None = None
    """Qualified type name of the root exception of the chain, for example `ValueError`."""
    message: str | None = None
    where: str | None = None
    """file:line of the innermost frame of the user's own code."""
    traceback: str | None = None
    """The whole chain, root first."""

    # What the rank was doing
    step: int | None = None
    batch: str | None = None
    """The batch's id, such as `e0-s000061-…`."""
    phase: str | None = None
    collective: str | None = None
    """For example `all_reduce #17`, if the rank was inside one."""

    # Its process and its node's resources
    pid: int | None = None
    peak_rss_bytes: int | None = None
    """The highest resident memory observed."""
    memory_limit_bytes: int | None = None
    """The limit of the rank's cgroup."""
    full_disks: list[str] = field(default_factory=list)
    """Descriptions of the full file systems among those for the run, checkpoints and shared memory."""

    # Further evidence, and the classification
    noticed: str | None = None
    """`had caught ValueError: bad sample (data.py:10)`: an exception of this step that need not have ended the rank."""
    last_lines: list[str] = field(default_factory=list)
    """The end of the rank's output."""
    code: str = ""
    """An ErrorCode, or the value of `kind` if none applies. If omitted, it is derived here and then stored with the
    failure, so that later changes to the classification cannot affect a replay."""

    # Details that only some kinds of failure have
    failed_ranks: list[int] = field(default_factory=list)
    """The ranks that caused an error that is raised on every rank."""
    changed_keys: list[str] = field(default_factory=list)
    """The `--allow-changed` keys that would accept a mismatched checkpoint."""
    unreachable_nodes: list[str] = field(default_factory=list)
    device_step: int | None = None
    """The newest step that the rank's accelerator is known to have finished."""
    sample: str | None = None
    """The index of the sample that the dataset could not read."""
    failed_read: FailedRead | None = None
    """What zrun needs to *quarantine* that sample, so that later attempts avoid it. Only for training data."""
    held_bytes: dict[str, int] | None = None
    """The host memory that zrun held on the node just before the rank ended, by use."""
    boundary: int | None = None
    """The last step before the exception after which zrun could have saved."""
    growth: Growth | None = None
    """The likely cause, if something had grown steadily until it ran out. `where` is then only where that showed."""
    open_files_limit: int | None = None
    """Set if the error is one of those that a lack of file descriptors causes."""
    completed_step: int | None = None
    """The rank's last completed step, if it failed outside its steps. Otherwise the last completed is `step` - 1."""
    outage: str | None = None
    """What the script could not reach, if its exceptions show that: storage, server or timeout."""
    measurements: Measurements = field(default_factory=Measurements)
    own_error: OwnError | None = None
    """Set if the exception's innermost frame is zrun's. A lack of memory or a lost peer may still have caused it."""
    conflict: OptionConflict | None = None

    # The position in the data and in the steps
    step_data: str | None = None
    """What skipping the step would leave out, as text: `samples 4, 5` or `batch 7 of the stream`. Set only if Trainer
    or Lightning raised in a step that zrun can skip."""
    data: BatchContents | None = None
    """The batch that the rank was training on, in any kind of loop: such a text, and also the samples' indices."""
    epoch: EpochPlace | None = None
    after_step: int | None = None
    """The last step before the exception, if no later one is known to have begun. Messages prefer it to `step`."""
    is_after_update: bool = False
    """An optimizer had already stepped in this step of a Session, which lasts until the end of the loop's body."""
    in_first_step: bool = False
    """A plain loop has raised on the job's first batch. It has no `step`, because it shows none before its update."""
    idle_after_step: int | None = None
    """The last step, if zrun has seen the rank read no training batch since that step, or since its save there."""
    has_nan_weights: bool = False
    """The rank has raised in a step, and its weights had been NaN before that step's update."""

    def __post_init__(self) -> None:
        if not self.code:
            object.__setattr__(self, "code", str(self._derive_code() or self.kind))

    def _derive_code(self) -> ErrorCode | None:
        if self.exception:
            return device_error_code(self.message or "")
        if self.signal == "SIGABRT" and (message := uncaught_message(self.last_lines)):
            return device_error_code(message) or ErrorCode.NATIVE_ABORT
        return None

    @property
    def abort_message(self) -> str:
        """The message of the uncaught C++ exception that aborted the rank, if one did."""
        aborted = not self.exception and (self.code in DEVICE_CODES or self.code == ErrorCode.NATIVE_ABORT)
        return uncaught_message(self.last_lines) if aborted else ""

    @property
    def device_error_steps(self) -> tuple[int, int] | None:
        """For an asynchronous device error, the first and last step whose kernels can have caused it."""
        if self.code != ErrorCode.DEVICE_ERROR or not self.step:
            return None
        return min((self.device_step or 0) + 1, self.step), self.step

    @property
    def named_step(self) -> int | None:
        """The step that messages name, which is known even if a plain loop fails before its first update."""
        return 1 if self.in_first_step else self.step

    @property
    def batch_is_suspect(self) -> bool:
        """Whether the batch that the host was processing is a plausible cause."""
        if self.growth is not None:  # after a leak, any batch might have been the one to reach the limit
            return False
        if self.own_error is not None or self.has_nan_weights:
            return False
        # A device error points to this batch only if no earlier step's kernels can have caused it.
        if self.device_error_steps is not None:
            return self.device_error_steps[0] == self.step
        # RESUME_RISK means that zrun itself raised, because a resumed job might differ from an uninterrupted one.
        return self.code not in DEVICE_CODES and self.code != ErrorCode.RESUME_RISK

    def to_dict(self) -> dict[str, Any]:
        value: dict[str, Any] = escape_surrogates(asdict(self))
        return value

    @classmethod
    def from_dict(cls, value: dict[str, Any]) -> "Failure":
        """Ignores unknown keys. Raises KeyError, ValueError or TypeError for invalid input."""
        arguments = {declared.name: value[declared.name] for declared in fields(cls) if declared.name in value}
        arguments["kind"] = FailureKind(arguments["kind"])
        if arguments.get("growth") is not None:
            arguments["growth"] = Growth.from_dict(arguments["growth"])
        return cls(**arguments)

    def _reason_for_aborted_communicator(self) -> str:
        """A collective on an aborted communicator raises without the cause, which the watchdog has logged earlier."""
        aborted = self.exception and "NCCL communicator was aborted" in (self.message or "")
        return logged_nccl_error("\n".join(self.last_lines)) if aborted else ""

    def describe(self) -> str:
        """How it ended: `ValueError: bad sample`, `killed by SIGKILL` or `exited with code 7`."""
        if self.rank < 0 and self.message:  # a launch or setup failure
            return self.message

        # The errors of devices and NCCL span many lines, so they are summarized.
        if self.abort_message:
            return f"killed by {self.signal}: {summarize(self.abort_message)}"
        if cause := self._reason_for_aborted_communicator():
            return f"{self.exception}: NCCL aborted the communicator after an error: {summarize(cause)}"
        if self.message and (self.code in DEVICE_CODES or str(self.exception).endswith("DistBackendError")):
            return f"{self.exception}: {summarize(self.message)}"
        if self.message and self.exception == CHECKPOINT_EXCEPTION:
            return f"CheckpointException: {summarize_checkpoint_exception(self.message)}"

        if self.exception:
            return f"{self.exception}: {self.message}" if self.message else self.exception
        if self.kind is FailureKind.PREEMPTED:
            return f"{self.message}: killed by {self.signal}"
        if self.signal:
            return f"killed by {self.signal}"

        if self.exit_code is None:
            return self.message or self.kind.value
        if self.kind is FailureKind.EXITED and self.message:  # sys.exit("why")
            return f"exited with code {self.exit_code}: {self.message}"
        return f"exited with code {self.exit_code}"

    def headline(self) -> str:
        """One line: `rank 1: ValueError: bad sample (data.py:10, step 61, batch e0-s000061-…)`."""
        return f"{self.subject}: {self.with_places(self.describe())}"

    @property
    def subject(self) -> str:
        """Who has failed: `rank 1` or `node a`."""
        return f"rank {self.rank}" if self.rank >= 0 else f"node {self.node}"

    def with_places(self, description: str) -> str:
        """Add the source line and the position in the training, as far as they are known."""
        places = ", ".join(filter(None, [self.where, self.describe_position()]))
        return f"{description} ({places})" if places else description

    def describe_position(self) -> str:
        """Say where in the training the failure came: `step 61, batch e0-s000061-…, sample 7`."""
        sample = self._describe_sample() if self.sample is not None else None
        return ", ".join(filter(None, [self._describe_step(), self._describe_batch(), sample]))

    def _describe_step(self) -> str | None:
        first, last = self.device_error_steps or (0, 0)
        if first != last:
            return f"one of steps {first}-{last}"
        if self.after_step:
            return f"after step {self.after_step}"
        return f"step {self.named_step}" if self.named_step else None

    def _describe_batch(self) -> str | None:
        """Name the batch, unless it is left over from a completed step. An evaluation's own batch is named."""
        # An evaluation's own batch is recognized by its id, which is derived from its content.
        is_evaluated = self.phase == "eval" and is_content_id(self.batch or "")
        if not self.batch or (self.after_step and not is_evaluated):
            return None
        return f"batch {self.batch}"

    def _describe_sample(self) -> str:
        """Name the sample. Under a Subset, give both its index in the loader and that in the underlying dataset."""
        read = self.failed_read
        if read is None or str(read["index"]) == self.sample:
            return f"sample {self.sample}"
        return f"index {self.sample} of its Subset, which is {BadSample(read['source'], read['index']).label}"
