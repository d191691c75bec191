"""Messages from an agent to the coordinator.

A report carries the node's full state, never a delta, so lost, late or duplicated reports are harmless.

An agent sends `Hello` once, and then a report about every second. Its parts come first in this module:

    NodeReport
      Vitals              the node's resources and health
      JobReport           for each job: what its ranks are Doing, their failures, saves and resume

The messages after `Hello` carry log lines and the replies to single requests. `Up` lists all that can be sent.

A *mirror* is the copy that a node keeps of its neighbour's snapshots, so that they survive the loss of that neighbour.
The *rows* are the ranks' packed status, and a *time account* says what a rank has spent its time on.
"""

from enum import StrEnum
from typing import Any, Final

import msgspec

from zrun.core.diagnosis.measurements import Updates
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.time_account import LoaderInfo
from zrun.wire.blocks import NO_BLOCKS, BlockStatus
from zrun.wire.findings import Finding
from zrun.wire.metrics import BadLoss, ChartData
from zrun.wire.node_check import CheckOutcome
from zrun.wire.profile import Profiled
from zrun.wire.risks import ResumeRisk
from zrun.wire.usage import NodeUsage

MAX_FILES: Final = 100
"""The longest list of a script's files that a report carries."""


class Doing(StrEnum):
    """What the processes of one job on one node are doing, as a whole."""

    IDLE = "idle"
    """No process of the job is alive on this node."""
    SETUP = "setup"
    """The job's `setup` commands run."""
    STARTING = "starting"
    """Processes are being started; not every rank's bootstrap has run."""
    RUNNING = "running"
    """Every rank's bootstrap has run and none has failed."""
    FAILED = "failed"
    """At least one rank failed (see `failures`); others may be alive."""
    FINISHED = "finished"
    """Every rank exited with code 0 or at the requested stop step. Persists until the next order."""
    STOPPING = "stopping"
    """Ranks are being ended as ordered."""


class Wait(StrEnum):
    """What a stalled rank waits for. All but the last four are waits on purpose."""

    LISTENS = "listens"
    """It is a server that waits for a connection."""
    READS_STDIN = "reads-stdin"
    POLLS = "polls"
    """It keeps sleeping and waking up, as in a loop that waits for a file."""
    CHILD = "child"
    """It has started a process, which may work elsewhere, as ssh or `sbatch --wait` do."""
    TRAFFIC = "traffic"
    """Its threads or children use the network steadily, but too little for work, as a pool of slow requests does."""
    JOINS = "joins"
    """It waits in torch's store for the other members of a new process group."""
    BLOCKED = "blocked"
    """It is blocked in a file system."""
    UNINTERRUPTIBLE = "uninterruptible"
    """A thread is in state D, with no sign of a file system. It may also be stuck in a driver, such as the GPU's."""
    LOCKED = "locked"
    """It waits for a batch, and every thread of a loader worker waits for a lock."""


class CheckpointInfo(msgspec.Struct, frozen=True):
    """A checkpoint committed during this attempt. `tier` is disk; memory snapshots use MemoryCopy."""

    step: int
    batch: str
    """The id of that step's batch, as `zrun batches` shows it, or "" if it has none."""
    path: str
    bytes: int
    seconds: float
    tier: str = "disk"
    blocked_s: float = 0.0
    """How long the save blocked training."""


class ScriptSave(msgspec.Struct, frozen=True):
    """A save that the script or its framework has finished in its own format. Journals store it."""

    step: int
    path: str
    obeys: bool = False
    """The script also saves when zrun asks."""
    next_s: float = 0.0
    """When its next save is expected, or 0 if a preemption should not wait for that."""
    resumable: bool = True
    """zrun knows how a restart makes the script load it."""
    how: str = ""
    """How a restart makes the script load it, in words for the user."""
    arguments: str = ""
    """What `restart.args` might be, if zrun knows no way."""
    lacks: str = ""
    """What it is known not to restore."""
    is_export: bool = False
    """It holds weights, but no optimizer state."""
    lead: int | None = 0
    """By how many steps this save may be newer than zrun's state, and a restart still prefer that exact state.

    With 20, a state of step 100 wins over saves up to step 120. None if the choice cannot be foreseen, as in a captured
    loop.
    """
    ranks: int = 0
    """The only number of ranks on which it loads, or 0 if zrun knows of no such limit."""
    expendable_steps: int = 0
    """How many steps the job may repeat from zrun's state, if this save does not load on a new number of ranks.

    It is about an hour of training: 1,800 if a step takes 2 s.
    """
    origin: str = ""
    """A checkpoint from before this job, which the script has read before step 1."""
    setting: str = ""
    """The name by which the script seems to resume, if zrun knows neither a way nor `arguments`."""
    checkpoint: str = ""
    """What {checkpoint} in `restart.args` would be, if known. It may be a file inside `path`."""


class Protection(msgspec.Struct, frozen=True):
    """What a restart of the running training could rely on, apart from its saves. Journals store it."""

    saver: str = ""
    """Who saves: "zrun" itself, the "program" when zrun asks it to, or "" if zrun cannot cause a save."""
    loop: str = ""
    """The kind of loop: session, framework, plain or no-optimizer; generator or spawned if it cannot be captured."""
    has_loaded: bool | None = None
    """Whether the attempt has loaded the state of an earlier one. None if that is unknown, or not decided yet."""
    ranks: int = 0
    """The only number of ranks on which its data stream continues at the right sample, or 0 without such a limit."""
    global_batches: tuple[int, ...] = ()
    """The old and the new global batch, if the attempt has resumed with another one."""
    reread_s: int = 0
    """About how long a resume would read data again, or 0 if that is only a moment."""
    missing: tuple[str, ...] = ()
    """The attributes of its datasets that change, and that a resume would not restore."""
    has_save_to_pass: bool = False
    """The script has taken no step, but has saved, and a restart would get `restart.args` for that save."""
    stop_reason: str = ""
    """Why the ranks would end an automatic restart, if they know that it would spoil the training."""


class MemoryCopy(msgspec.Struct, frozen=True):
    """A memory snapshot that outlives the ranks. `bytes` is the size of this node's part."""

    step: int
    bytes: int


class Persisted(msgspec.Struct, frozen=True):
    """The answer to `JobOrder.persist`, the order to write the newest snapshot to disk. Journals store it.

    After a write, it describes the new checkpoint, with the fields of CheckpointInfo. After a failure, it has an
    `error`. It has neither if a checkpoint was already as new as the snapshot.
    """

    request: int
    attempt: int = 0
    """The attempt that took the snapshot."""
    step: int = 0
    batch: str = ""
    path: str = ""
    bytes: int = 0
    seconds: float = 0.0
    error: str = ""
    pruned: tuple[int, ...] = ()
    """The steps of the milestones that this node's writer has deleted to make room."""
    deleted_copies: tuple[ResumeRisk, ...] = ()
    """Likewise for zrun's copies of the script's saves. See SAVE_NOT_KEPT."""


class HeldMemory(msgspec.Struct, frozen=True, array_like=True):
    """The bytes of host memory that zrun holds for a job. `given_up` has the reason for each use that had to go."""

    snapshots: int = 0
    staging: int = 0
    standbys: int = 0
    mirrors: int = 0
    given_up: dict[str, str] = {}


class CommonAnswer(msgspec.Struct, frozen=True):
    """The reply to a CommonStep, the coordinator's proposal of a step for a stop or save, with the same `sequence`.

    If `agreed`, all local ranks will pause at that step. Otherwise `step` is the earliest one still possible.
    """

    sequence: int
    step: int
    agreed: bool


class JobReport(msgspec.Struct, frozen=True):
    """One job on one node."""

    # The attempt and its ranks
    doing: Doing
    attempt: int
    """The attempt these processes belong to; 0 if none since this agent began."""
    seen: int
    """The newest attempt that this agent incarnation was ordered to run."""
    rows: bytes = b""
    """64 bytes a rank (core/ipc/rows.py), empty unless processes exist or have just ended."""
    failures: list[dict[str, Any]] = []
    """Failure.to_dict() of each failed rank of `attempt`, ordered by `at`."""
    settled: bool = True
    """False while more evidence is expected: a rank is still unwinding, or exit codes are missing."""

    # Saves
    checkpoints: list[CheckpointInfo] = []
    """Committed in `attempt`, oldest first, at most the newest 8."""
    script_save: ScriptSave | None = None
    """The script's newest own save in `attempt`."""
    save_failures: list[dict[str, Any]] = []
    """{step, error, disk_full} of saves that failed in `attempt`."""

    # The resume
    resumed_step: int | None = None
    """The step that rank 0 resumed from (0: a fresh start). None until reported, or without a Session."""
    resumed_from: str | None = None
    """The checkpoint directory; None after a fresh start or a resume from memory."""
    resumed_tier: str = ""
    """disk, memory or peer (another node's memory); empty after a fresh start."""
    resume_verified: bool | None = None
    """Whether the weights after the resume are those of the save. None if no rank of this node could compare them."""
    resume_agreed: list[str] = []
    """The other parts that a rank has found to agree with the save: optimizer, data."""
    skipped: list[dict[str, str]] = []
    """{path, reason} of each checkpoint skipped when resuming."""

    # Answers to orders and signals
    collected: int = 0
    """The newest incident whose evidence this node has put on disk."""
    term_seen: bool = False
    """A rank or the agent received an external SIGTERM (or another of preempt.signals), requesting preemption."""
    stopped_at: int | None = None
    """The common step at which all ranks obeyed a stop request; None if they did not."""
    finished_unasked: bool = False
    """The node's ranks have succeeded by themselves, before a stop could reach them."""
    saved_at: int | None = None
    """The newest step saved because of `save` in the order."""

    # Progress, warnings and clean-up
    total_steps: int = 0
    metrics: dict[str, Any] = {}
    """What the lowest rank that reports any reported last (loss, tokens_s, …)."""
    warnings: list[str] = []
    left_behind: list[str] = []
    """Descriptions of processes or files that could not be removed."""
    swept: list[str] = []
    """Descriptions of removed leftovers that this or an earlier attempt created outside its directories."""
    pruned: list[int] = []
    """Steps whose checkpoints were deleted in `attempt` to make room for newer ones, at most the newest 64."""

    # Evidence for diagnosing a hang
    phase_names: dict[str, str] = {}
    """rank -> the name of its custom phase, if it is in one."""
    standings: dict[str, list[list[int]]] = {}
    """rank -> its position in each process group (core/ipc/group_position.py); stalled ranks only."""
    collective_timeout_s: float = 0.0
    """The shortest timeout among the script's process groups; 0 = not known."""
    collective_limit_s: float = 0.0
    """The longest timeout that the script's process groups would have under torchrun; 0 = not known."""
    source_lines: dict[str, str] = {}
    """rank -> the script's file:line in the stack taken for incident `collected`."""
    communicator_errors: dict[str, str] = {}
    """rank -> the asynchronous NCCL error that it logged and has not recovered from."""

    master_port: int = 0
    """The attempt's store port, reported by node rank 0 once chosen."""

    # The host memory that zrun holds
    standbys: list[int] = []
    """Memory use in bytes of each ready standby worker."""
    mirrored: int = 0
    """Bytes of another node's state that this node keeps in memory."""
    memory: MemoryCopy | None = None
    """The newest snapshot that all local ranks have completed. `snapshot`, below, is for a node without ranks."""
    held: HeldMemory = HeldMemory()

    common: CommonAnswer | None = None
    """The answer to a proposed step for a stop or save."""

    # What the ranks have shown of the script
    measured: dict[str, Any] = {}
    """Measurements of the first steps (core/ipc/first_steps.py); empty until every rank has reported."""
    resume_risks: list[ResumeRisk] = []
    """Reported by the ranks of `attempt`."""
    stages: dict[str, list[int]] = {}
    """rank -> the pipeline stages that it runs, if any."""
    waiting: dict[str, Wait] = {}
    """rank -> what it waits for, if it has stalled."""
    appended: list[str] = []
    """The data files that the ranks of `attempt` opened for appending; once they have ended, those that grew."""
    bad_losses: list[BadLoss] = []
    """The first non-finite loss of `attempt`, and the newest one that followed a recovery."""

    # The timing of the resume
    restored_at: float | None = None
    """When the last local rank had its state and could begin its first step, in Unix seconds on the node's clock."""
    restore_s: float | None = None
    """The longest time that a local rank took to restore its state; None if it was not measured."""

    # The kind of script
    session: bool = False
    """The script itself uses Session."""
    unwatched: bool = False
    """A rank of `attempt` has left its work to child processes or to another program."""

    # Saved state after the ranks have ended
    snapshot: MemoryCopy | None = None
    """The newest snapshot that this idle node may still hold a part of. Unlike `memory`, it may be of any attempt."""
    persisted: Persisted | None = None
    disposable: list[int] = []
    """The steps of the checkpoints that are to be deleted if the job succeeds in `attempt`."""

    # Where stalled ranks stand in their code
    loader_lines: dict[str, str] = {}
    """Like `source_lines`, for a busy loader worker of a rank that waits for its loader."""
    source_calls: dict[str, str] = {}
    """The library function below each of `source_lines`, if there is one."""
    sharded_modules: dict[str, dict[str, str]] = {}
    """rank -> the FSDP modules of the collectives in `standings`, by `collective_key`."""

    # Evidence of slowness and leaks
    usage: NodeUsage | None = None
    """The latest sample of `attempt`."""
    findings: list[Finding] = []
    """What the agent has noticed in `attempt`. Each must stay unchanged, or every report has to be decoded again."""
    accounts: bytes = b""
    """The time account of each rank that has completed a step (core/ipc/time_account.py)."""
    loader: LoaderInfo | None = None
    """The slowest loader of the lowest rank that has waited for one."""

    # What a restart could rely on
    protection: Protection | None = None
    """Only the node of rank 0 has it, once that rank trains."""
    missing_mirror: str = ""
    """Says why this node has no usable mirror of its neighbour's snapshots, if that has lasted."""
    mirrored_step: int = 0
    """The step with which this node's mirror would let the job outlive the loss of its neighbour, or 0."""

    # Ranks that the script has started itself
    group: int = 0
    """If the rows are those of a process group that the script has started, its number in the attempt."""
    group_is_idle: bool = False
    """That group may be waiting for work, so standing still is no hang."""

    # Additions to `standings`
    meetings: dict[str, MeetingPosition] = {}
    """rank -> its position in zrun's own exchanges, while it stands still."""
    previous_collectives: dict[str, list[list[int]]] = {}
    """Like `standings`, with the collective before the newest in each group."""
    group_timeouts: dict[str, tuple[float, float]] = {}
    """group -> its timeout, and the one that it would have under torchrun; only while there are `standings`."""
    stall_lines: dict[str, str] = {}
    """rank -> its source line, if it has made no progress for long. Unlike `source_lines`, this needs no incident."""
    updates: dict[str, Updates] = {}
    """rank -> its count of updates when its stack was last taken; only while it has `standings`."""
    group_arguments: dict[str, str] = {}
    """rank -> how the numbers that it has passed to `init_process_group` differ from the launcher's, until it steps."""
    tracers: dict[str, str] = {}
    """rank -> the debugger or profiler that holds it stopped. Its row has state T, as after a signal."""

    # The job's part of the node's hardware
    gpus_work: bool = False
    """A GPU that the ranks can see was reading or writing its memory at the newest reading."""
    hidden_gpus: list[int] = []
    """The GPUs among the node's readings that the ranks cannot see."""
    hardware_problem: str = ""
    """If there are `hidden_gpus`, this replaces the one in Vitals."""

    # The script's own cleanup
    blocks: BlockStatus = NO_BLOCKS
    cleanup_cut: str = ""
    """The warning, if the agent has ended that cleanup in `attempt`."""


class GpuReading(msgspec.Struct, frozen=True, array_like=True):
    """One GPU, by its index in nvidia-smi. `utilization` is 0 to 1, or None if the GPU does not report it."""

    index: int
    utilization: float | None
    memory_used_bytes: int
    memory_bytes: int
    problem: str = ""


class Vitals(msgspec.Struct, frozen=True):
    """The node's resources and health, for display and placement."""

    cores: int = 0
    memory_bytes: int = 0
    memory_free_bytes: int = 0
    shm_bytes: int = 0
    gpus: int = 0
    load1: float = 0.0
    """The load average over one minute."""
    host: str = ""
    agent_pid: int = 0
    agent_rss_bytes: int = 0
    unfit: str = ""
    """A health problem found by the agent. No job should start here while it is set."""
    hardware_problem: str = ""
    """What the GPUs or the site's health command report. It also appears in `unfit`."""
    gpu_readings: tuple[GpuReading, ...] = ()
    near_memory_limit: int = 0
    """The container's limit in bytes, if it is near that, and an OOM kill would take the agent too."""
    throttled_gpus: dict[str, str] = {}
    """GPU index -> why the driver has lowered its clock."""


class NodeReport(msgspec.Struct, frozen=True, tag="report", tag_field="t"):
    """`boot` is the agent's incarnation id, `serial` counts reports, and `order_serial` is the last order applied."""

    node: str
    boot: str
    serial: int
    order_serial: int
    jobs: dict[str, JobReport]
    vitals: Vitals
    at: float
    """Unix seconds on the node's clock."""
    leaving_in_s: float | None = None
    """This node is about to leave (agent got TERM): seconds until it must be gone."""
    leaving_why: str = ""
    """The reason given by whatever is reclaiming the node, if any."""
    address: str = ""
    """This node's own end of the agent's connection to the coordinator: where other nodes can reach it."""
    peer_port: int = 0
    """Where its agent answers the agents of other nodes (UDP)."""
    labels: dict[str, str] = {}
    """What placement.labels asks for (`zrun agent --label`)."""
    quiet_s: float = 0.0
    """Seconds since the agent sent its latest acknowledged report."""
    networks: dict[str, str] = {}
    """Network interface -> its address and prefix, such as 10.0.0.1/24."""
    host: str = ""
    """Slurm's name for the machine, which several nodes may share. A host name would not do: clones have the same."""


class Hello(msgspec.Struct, frozen=True, tag="hello", tag_field="t"):
    """An agent's first frame. A different protocol version is rejected with an error."""

    protocol: int
    node: str
    boot: str
    zrun: str
    """The agent's version of zrun."""
    secrets_held: list[str] = []
    """Jobs whose secrets this agent holds in memory."""


class WarnLine(msgspec.Struct, frozen=True):
    """A log line forwarded to the coordinator."""

    job: str
    attempt: int
    rank: int
    ts: float
    level: str
    msg: str


class Lines(msgspec.Struct, frozen=True, tag="lines", tag_field="t"):
    """A capped batch of warnings and errors. Full logs stay on the node."""

    lines: list[WarnLine]
    dropped: int = 0
    charts: list[ChartData] = []


class Secrets(msgspec.Struct, frozen=True, tag="secrets", tag_field="t"):
    """The reply to TellSecrets. `raw` holds the values that are not valid UTF-8."""

    job: str
    values: dict[str, str]
    raw: dict[bytes, bytes] = {}


class Examined(msgspec.Struct, frozen=True, tag="examined", tag_field="t"):
    """The node's diagnostics (zrun.agent.launch.probe). `at` is the Unix time of sending, on the node's clock."""

    number: int
    facts: dict[str, Any]
    at: float
    check_port: int = 0
    """The store's port, in the first of the two replies from the node that hosts a node check."""
    check: CheckOutcome | None = None
    check_reducing: bool = False
    """An interim reply: the node has entered the check's all-reduce."""


Up = Hello | NodeReport | Lines | Secrets | Examined | Profiled
