"""Types of the status object and related views: the JSON of the HTTP API, `zrun status --json` and verdict.json.

Keys are a public interface: add them, but never rename or remove one. A key that ends in `_at_s` is machine time, which
pauses while no coordinator runs; `at` and `submitted` are RFC 3339 timestamps. Keep this module cheap to import.

The commands read these views through decoding.py, which fills in the keys that an older release did not write.
"""

from typing import Annotated, Any, NotRequired

from typing_extensions import TypedDict  # pydantic rejects typing.TypedDict before Python 3.12

_FaultClassKey = TypedDict("_FaultClassKey", {"class": str})
"""A base class for the key `class`, which cannot be written as a field because it is a Python keyword."""


class IfAbsent:
    """Says what to fill in for a key that an older release did not write: `value`, or that of the key `same_as`.

    For example, an old attempt without `completed_step` gets its `last_step`. Other absent keys get a blank value.
    """

    def __init__(self, value: object = None, *, same_as: str = "") -> None:
        self.value = value
        self.same_as = same_as


class TimeStatus(TypedDict):
    """The shares of the `seconds` since an attempt's first completed step. They add up to 1.

    `data` and `ranks` are waits. They are null if they cannot be seen, and then hide in `rest`. `unknown` is time in
    reads during which an accelerator may have been busy. A job has `hang` while it stands still, or if it has ended so.
    """

    seconds: float
    data: float | None
    ranks: float | None
    eval: float
    save: float
    zrun: float
    unknown: float
    rest: float
    hang: NotRequired[float]


class RankStatus(TypedDict):
    """One rank. `state` is alive, stopped, finished, failed or absent; `age_s` is the time since its last progress.

    `watched` is false while it leaves its work to other processes, whose steps and hangs zrun does not see.
    `stalled` is true while it makes no progress for longer than usual, and `hung` if the watchdog blames it.
    `waits_for` has the first few hung ranks if it waits for them, in a collective or on its device.
    """

    rank: int
    pid: int | None
    phase: str
    step: int
    batch: str | None
    age_s: float
    state: Annotated[str, IfAbsent("alive")]
    collective: str | None
    watched: NotRequired[Annotated[bool, IfAbsent(value=True)]]
    can_save: NotRequired[bool]
    waits_for: NotRequired[list[int]]
    hung: NotRequired[bool]
    stalled: NotRequired[bool]
    in_loader: bool
    cpu: float
    step_s: float
    wait_share: float | None
    time: NotRequired[TimeStatus | None]


class PlacedRank(RankStatus):
    node: str


class GpuStatus(TypedDict):
    """`utilization` is 0 to 1. `problem` is empty for a healthy GPU."""

    index: int
    utilization: float | None
    memory_used_bytes: int
    memory_bytes: int
    problem: str


class HeldMemoryStatus(TypedDict):
    """The bytes of host memory that zrun holds on a node. `given_up` has the reason for each use that had to go."""

    snapshots: int
    staging: int
    standbys: int
    mirrors: int
    given_up: dict[str, str]


class RankUsageStatus(TypedDict):
    """What a rank uses together with its child processes; see zrun.wire.usage.RankUsage."""

    rank: int
    host_bytes: int
    workers_bytes: int
    open_files: int
    open_files_limit: int
    gpu_bytes: int | None


class UsageStatus(TypedDict):
    """The latest sample of a node's ranks, and of the whole node's /dev/shm."""

    ranks: list[RankUsageStatus]
    shm_bytes: int
    shm_limit_bytes: int


class NodeStatus(TypedDict):
    """One node of a job. `heard_s` is the age of its last report; `standbys` and `mirrored` are bytes of memory."""

    node: str
    state: str
    heard_s: float | None
    host: str
    ranks: list[RankStatus]
    standbys: list[int]
    mirrored: int
    held_memory: NotRequired[HeldMemoryStatus]
    usage: NotRequired[UsageStatus | None]
    gpu_status: NotRequired[list[GpuStatus]]
    hardware_problem: NotRequired[str]
    excluded: NotRequired[str]


class ExitStatus(TypedDict):
    """How a process exited. `cause` marks the root cause of the attempt's failure."""

    exit_code: int | None
    signal: str | None
    reason: str
    kind: str
    cause: bool


class RankExit(ExitStatus):
    rank: int
    node: str
    exception: str | None
    peak_rss_bytes: int | None


class ExitGroup(ExitStatus):
    ranks: list[int]


class ResumedFrom(TypedDict):
    tier: str
    step: int


class SkippedCheckpoint(TypedDict):
    path: str
    reason: str


class AttemptSummary(TypedDict):
    """One attempt. `skipped` lists checkpoints that it could not load; `quarantined` lists batch ids."""

    attempt: int
    outcome: str | None
    refused_for: NotRequired[str]
    """The code of the risk for which zrun has ended it at its start. Its `outcome` is `fault`, but it had none."""

    # How far it got.
    first_step: int | None
    last_step: int | None
    """Unlike `completed_step`, it may have only begun, or merely be the next one after the script's loop."""
    completed_step: NotRequired[Annotated[int | None, IfAbsent(same_as="last_step")]]
    end_unseen: NotRequired[bool]
    """All of zrun's processes were lost with the attempt, so the two steps above are only lower bounds."""
    watched: NotRequired[Annotated[bool, IfAbsent(value=True)]]
    """False if its ranks left the work to other processes, so that its steps are unknown."""

    # How it resumed.
    started_over: NotRequired[bool]
    """It trained from the beginning, although there was a checkpoint."""
    lost_work: NotRequired[Annotated[bool, IfAbsent(same_as="started_over")]]
    """zrun saw it begin at step 1 after an earlier attempt had trained, whether or not there was a checkpoint."""
    resumed_from: ResumedFrom | None
    resumed_step: NotRequired[int | None]
    """0 for a start from the beginning, and null if zrun does not know where the script began."""
    resumed_at_unknown_step: NotRequired[bool]
    """It has loaded an earlier state, but zrun does not know of which step, and so counts its steps from 1."""
    resume_verified: NotRequired[bool | None]
    """Whether its weights then equalled those at the save, or null if they were not compared."""
    resume_checks: NotRequired[dict[str, bool]]
    """The same for each compared part: `weights`, `optimizer`, `data`. `state` is false if a risk names any other."""
    global_batches: NotRequired[list[int]]
    """The old and the new global batch if it resumed with another one, and otherwise empty."""

    # `cause` is the incident that ended it, such as "incident 2", and `began_because` the reason for its start.
    cause: str | None
    began_because: str | None
    skipped: list[SkippedCheckpoint]

    # Where and when it ran.
    nodes: list[str]
    ordered_at_s: float
    started_at_s: float | None
    ended_at_s: float | None
    duration_s: float | None
    at: str | None
    quarantined: list[str]


class AttemptStatus(AttemptSummary):
    ends: list[RankExit]


class IncidentCost(TypedDict):
    """Seconds by phase; null if unknown. `setup_s` includes the restore and the first step where those are unknown.

    `waiting_s` is the patience for a hang, the backoff, the node check and the wait for nodes.
    """

    detection_s: float | None
    teardown_s: float | None
    waiting_s: float | None
    setup_s: float | None
    restore_s: float | None
    first_step_s: float | None
    repeated_s: float | None


class PathStatus(TypedDict):
    """Ranks that are at the same place. `bytes` is set if the sizes differ, and `exited` after an exit with code 0."""

    ranks: list[int]
    ranks_total: int
    phase: str | None
    step: int
    collective: str | None
    bytes: int | None
    module: str | None
    ran_ahead: bool
    where: str | None
    inside: str | None
    exited: bool
    waits_in_zrun: NotRequired[bool]
    updates: NotRequired[int | None]
    """Their calls of `optimizer.step()` in this attempt, if any group `waits_in_zrun`."""


class IncidentFields(_FaultClassKey):
    """Keys of every incident view. `ranks` share the root cause; `followed` are ranks with secondary failures."""

    id: int

    # Who has failed.
    rank: int | None
    ranks: list[int]
    node: str | None
    nodes: list[str]

    # The error, and where in the training it came.
    exit_code: int | None
    signal: str | None
    code: str
    step_range: list[int] | None
    """The first and the last step that can have caused an asynchronous device error."""
    exception: str | None
    message: str | None
    step: int | None
    batch: str | None
    collective: str | None
    where: str | None
    inside: NotRequired[str | None]
    """The library function below `where`, as `package.module.function`."""
    phase: NotRequired[str | None]
    after_step: NotRequired[int | None]
    """The last completed step, if the rank was outside its steps."""
    samples: NotRequired[str | None]
    """What `rank` was training on, or awaited from a deadlocked worker: `samples 4, 5` or `batch 7 of the stream`."""
    first_incident: NotRequired[int | None]
    """The id of the incident in which the same bug first came, if that shows the bug's step or batch better."""

    # The explanation.
    description: NotRequired[str]
    """The cause in one sentence, without ids and counters. The console and every other view open with it."""
    position: NotRequired[str]
    """Where in the training the job was, as in `step 22, batch b-9acdd42cdc2d`."""
    waiting: NotRequired[str]
    """The ranks that a hang has kept waiting, as in `rank 1, in all_reduce #32`."""
    details: NotRequired[list[str]]
    """The reasons from `because` that say more than `description` does."""
    paths: NotRequired[list[PathStatus]]
    """The groups of ranks, if the cause is that they took different paths."""
    frames: list[str]
    peak_rss_bytes: int | None
    growth: NotRequired[dict[str, Any] | None]
    """The fields of a zrun.core.diagnosis.growth.Growth, if that is the likely cause. `where` is then null."""
    because: list[str]
    followed: list[int]

    # What it has cost.
    detected_s: float | None
    recovered_s: float | None
    steps_lost: int | None
    cost: NotRequired[IncidentCost | None]

    # How zrun has dealt with it.
    busy: NotRequired[bool]
    """The rank that is suspected to hang appears to be working."""
    attempt: int
    headline: str
    suspicion: bool
    """A hang was suspected, and has not been confirmed."""
    unresolved: NotRequired[bool]
    """The attempt was ended on request while the suspicion still stood."""
    open: bool
    plan: NotRequired[str]
    """What zrun did about the suspicion while it stood, and why."""
    decision: str
    resolution: str | None
    recovered_in: NotRequired[int | None]
    """The attempt whose resume or first step is the `resolution`."""
    opened_at_s: float
    closed_at_s: float | None
    at: str | None


class IncidentSummary(IncidentFields):
    last_lines: list[str]


class IncidentEvidence(TypedDict):
    traceback: str | None
    failures: list[dict[str, Any]]
    lost_nodes: list[str]
    roll_call: str | None
    provable: bool | None
    confidence: str | None
    kind: str | None


class IncidentDetail(IncidentSummary, IncidentEvidence):
    """The contents of incident.json."""

    job: str


class CheckpointStatus(TypedDict):
    """A checkpoint on disk or a snapshot in memory. `blocked_s` is how long the save paused training."""

    step: int
    tier: str
    state: str
    bytes: int
    batch: str | None
    attempt: int
    seconds: float | None
    blocked_s: NotRequired[float]
    name: str


class SavedStatus(TypedDict):
    """The newest checkpoint on disk. `tier` is disk for zrun's own, and script for one that the script has written.

    `use` is unknown if zrun knows no way to make the script load it.
    """

    step: int
    tier: str
    path: str
    use: NotRequired[str]


class FallbackStatus(TypedDict):
    """Where the job would continue after a fault that also takes host memory. The keys are those of a resume point."""

    source: str
    step: int
    tier: str | None
    text: str


class ResumePointStatus(TypedDict):
    """Where the job would continue if it failed now, after `step` steps. A restart may do better, but not worse.

    That holds for a rank's fault. A live job also has `after_allocation_loss`, for the loss of all its nodes, and on
    several nodes `after_node_loss`, for the loss of any one.
    """

    source: str
    """Whose save is used: "zrun" or "script". It is "start" if the job would start over."""
    step: int
    tier: str | None
    """Where zrun's state is: in memory or on disk."""
    path: str | None
    how: str | None
    """How the script would come to load its checkpoint."""
    missing: list[str]
    """What is known not to be restored."""
    obstacle: str | None
    """Why the job would start over. `advice` has the option that helps."""
    advice: str | None
    zrun_saves: bool
    """zrun is saving the training's state itself."""
    missing_mirror: NotRequired[str | None]
    """Why the snapshots would not survive the loss of a node."""
    reread_s: NotRequired[int]
    """An estimate of how long the resume would read data again."""
    stop_reason: NotRequired[str]
    """Why a fault would stop the job, until the user resumes it. Present only if that is known."""
    after_node_loss: NotRequired[FallbackStatus | None]
    after_allocation_loss: NotRequired[FallbackStatus | None]
    text: str
    """The rest of a sentence that begins with "The job would"."""


class SaveFailure(TypedDict):
    attempt: int
    step: int
    error: str
    disk_full: bool


class RestartBudget(TypedDict):
    """`used` counts all attempts after the first. `spent` and `left` are by fault class, since the last progress."""

    used: int
    left: dict[str, int]
    spent: NotRequired[dict[str, int]]


class RiskStatus(TypedDict):
    """A reason why a resumed job may differ from an uninterrupted one."""

    code: str
    what: str
    hint: str


class FindingStatus(TypedDict):
    """Something that a detector has noticed. It is `current` unless it was withdrawn or its attempt was replaced."""

    topic: str
    code: str
    subject: str
    text: str
    hint: str
    evidence: dict[str, Any]
    attempt: int
    at_s: float
    current: bool


class LossStatus(TypedDict):
    """A reported loss. `value` is the text nan, inf or -inf if it is not finite."""

    name: str
    step: int
    value: float | str


class LastLossStatus(LossStatus):
    """The newest loss of one rank, and no mean over the ranks. Runs of earlier releases have not stored its `rank`."""

    rank: NotRequired[int]


class HealthySaveStatus(TypedDict):
    """The script's own last save before a non-finite loss, where it is now."""

    step: int
    path: str


class BadLossStatus(LossStatus):
    """The first step of a run of non-finite losses. `checkpoint` is the step of the newest checkpoint before it."""

    rank: int
    attempt: int
    at_s: float
    checkpoint: int | None
    text: str
    lasting: NotRequired[bool]
    """The newest attempt has shown no finite loss since."""
    script_save: NotRequired[HealthySaveStatus | None]


class Overdue(TypedDict):
    """`no_step_s` is null until the next step is overdue, and `no_progress_s` until all ranks are stalled."""

    no_step_s: NotRequired[float | None]
    no_progress_s: NotRequired[float | None]


class NoContact(TypedDict):
    """The first few nodes of a RUNNING job that do not report. `for_s` is null if the last report's time is unknown."""

    nodes: list[str]
    nodes_total: int
    for_s: float | None
    lease_expired: bool
    """The job's `reason` then says what zrun is waiting for."""


class JobProgress(Overdue):
    no_contact: NotRequired[NoContact | None]
    job: str
    state: str
    reason: str
    attempt: int
    step: int
    total_steps: int | None


class JobSummary(JobProgress):
    """One row of the job list."""

    name: str
    incidents: int
    submitted: str | None
    run_dir: str
    command: NotRequired[str]
    duration_s: NotRequired[float | None]
    loss: NotRequired[LastLossStatus | None]
    bad_loss: NotRequired[str | None]


class JobVerdict(JobProgress):
    """The contents of verdict.json. `incident` is the id of the incident that failed the job."""

    name: str
    reason_code: NotRequired[str | None]
    """A `ReasonCode`, if the `reason` has one."""
    exit_code: Annotated[int, IfAbsent(-1)]
    step_s: float | None
    goodput: float | None
    nodes: list[NodeStatus]
    incident: Annotated[int | None, IfAbsent(0)]
    hint: str | None
    attempts: list[AttemptStatus]
    incidents: list[IncidentSummary]

    # The saved work.
    checkpoints: list[CheckpointStatus]
    script_checkpoint: NotRequired[SavedStatus | None]
    saved: NotRequired[SavedStatus | None]
    parent_checkpoint: NotRequired[str | None]
    """The path of the checkpoint from which the job has begun, if zrun knows of one."""
    resume_point: NotRequired[ResumePointStatus | None]

    # Restarts, problems and measurements.
    restarts: RestartBudget
    quarantined: list[str]
    """The samples, batches and steps that zrun leaves out because they kept failing."""
    resume_risks: list[RiskStatus]
    bad_losses: NotRequired[list[BadLossStatus]]
    findings: NotRequired[list[FindingStatus]]
    time: NotRequired[TimeStatus | None]
    skipped_on_request: NotRequired[list[str]]
    skipped_data: NotRequired[dict[str, str]]
    """For an entry of `quarantined`, which rank has failed on which samples."""
    appended_twice: NotRequired[list[str]]
    replaced_saves: NotRequired[list[str]]
    """Sentences that say where the earlier saves are that a resumed script has replaced, such as its best model."""
    measured: NotRequired[dict[str, Any] | None]
    """What was measured in the first steps, such as `step_s` and `peak_bytes`."""
    save_failures: list[SaveFailure]
    submitted: str | None
    loss: NotRequired[LastLossStatus | None]


class StallStatus(TypedDict):
    """The stall that a running job is in. It has no `incident` while its phase allows it and the `ranks` work.

    `activity` is idle, busy, blocked, waiting, stuck or locked. zrun ends the attempt at `ends_at` unless the ranks go
    on. If it never will, that is null, and `why_not_ended` has the reason. `usual_s` is the longest pause that the job
    has completed in this phase. Unless the ranks work, a pause that was all work does not count there.
    """

    incident: int | None
    ranks: list[int]
    where: str | None
    activity: str
    text: str
    position: NotRequired[str]
    waiting: NotRequired[str]
    """These two are as in an incident."""
    stalled_s: float
    usual_s: float
    ends_in_s: float | None
    ends_at: str | None
    restarts: NotRequired[bool]
    """A restart will follow at `ends_at`. It is false if none will, or if zrun cannot know that yet."""
    restart_skips_save: NotRequired[bool]
    """`zrun restart` would end the ranks without waiting for a save."""
    why_not_ended: str | None
    hint: str | None


class JobStatus(JobVerdict):
    """The status object: the verdict so far, plus live data.

    `steps_per_s` is in wall time, unlike `step_s`, and is null while the job does not advance.
    """

    steps_per_s: NotRequired[float | None]
    metrics: dict[str, Any]
    warnings: list[str]
    left_behind: list[str]
    stragglers: list[dict[str, Any]]
    limits: dict[str, str]
    """Each phase's hang timeout and its source, such as {"step": "20 s (watchdog.step)"}."""
    patience_s: float
    stall: NotRequired[StallStatus | None]
    last_pause_s: NotRequired[float | None]
    """How long the ranks had shown no progress when a suspicion was last withdrawn."""
    submitted_at_s: float
    ended_at_s: float | None
    now_s: float
    run_dir: str


class EffectiveLimit(TypedDict):
    name: str
    seconds: float | None
    source: str


class JobDescription(JobStatus):
    """The status object with the resolved job file."""

    spec: dict[str, Any]
    effective_limits: list[EffectiveLimit]


class RankGrid(TypedDict):
    """All ranks in compact form. `states` and `waits` hold one byte per rank, in base64."""

    count: int
    states: str
    waits: str
    unwell_total: int
    unwell: list[dict[str, int]]
    """The ranks in the worst states, each with its `rank` and its state byte, `cell`."""
    seats: list[list[int]]
    """The nodes, as runs of [first rank, ranks per node, nodes]."""


class LiveStatus(JobProgress):
    """The part of the dashboard's data that changes continuously. `spent` is seconds by cause."""

    step_s: float | None
    goodput: float | None
    spent: dict[str, float]
    metrics: dict[str, Any]
    warnings: list[str]
    left_behind: list[str]
    memory_copy: CheckpointStatus | None
    resume_point: NotRequired[ResumePointStatus | None]
    exit_within_s: NotRequired[float | None]
    """During a stop or a requested restart, the time until the remaining ranks are killed."""
    ranks: RankGrid
    rows: list[PlacedRank]
    now_s: float
    ended_at_s: float | None


class TruncatedIncident(IncidentSummary):
    followed_total: int


class JobHistory(TypedDict):
    """The part of the dashboard's data that changes only with a journal event."""

    job: str
    name: str
    submitted: str | None
    submitted_at_s: float
    restarts: RestartBudget
    attempts: list[AttemptSummary]
    attempts_total: int
    incidents: list[TruncatedIncident]
    incidents_total: int
    checkpoints: list[CheckpointStatus]
    script_checkpoint: NotRequired[SavedStatus | None]
    save_failures: list[SaveFailure]
    quarantined: list[str]
    resume_risks: list[RiskStatus]
    bad_losses: NotRequired[list[BadLossStatus]]
    findings: NotRequired[list[FindingStatus]]
    hint: NotRequired[str | None]
    run_dir: str
