"""Response models of the HTTP API. Those shared with the run directory are in decisions/views/schema.py."""

from typing import Any, NotRequired

from typing_extensions import TypedDict

from zrun.decisions.views.command_forecast import Forecast
from zrun.decisions.views.save_outcome import SaveOutcome
from zrun.decisions.views.schema import (
    ExitGroup,
    GpuStatus,
    IncidentDetail,
    IncidentEvidence,
    IncidentFields,
    JobHistory,
    JobStatus,
    JobSummary,
    LastLossStatus,
    LiveStatus,
    PlacedRank,
    StallStatus,
)


class ErrorResponse(TypedDict):
    """What went wrong, and what to do about it."""

    error: str
    hint: NotRequired[str]


class SessionScope(TypedDict):
    scope: str


class Health(TypedDict):
    status: str


# --- jobs and commands


class JobList(TypedDict):
    jobs: list[JobSummary]
    total: int


class StatusResponse(JobStatus):
    secrets_missing: list[str]  # the names of the secrets that the job is waiting for


class JobAccepted(TypedDict):
    job: str
    state: str
    reason: str


class CommandAccepted(JobAccepted):
    """`event` is the command's number in the journal."""

    event: int


# --- profiles, stacks and incidents


class OperatorTime(TypedDict):
    name: str
    calls: int
    seconds: float


class ProfileStatus(TypedDict):
    """`state` is asked, waiting, recording, and then done, refused or failed. `trace` is a path on `node`."""

    name: str
    rank: int
    node: str
    state: str
    why: str
    steps: int
    seconds: float
    trace: str
    operators: list[OperatorTime]
    kernels: list[OperatorTime]


class StacksRequested(TypedDict):
    """`taken` names the capture; `nodes` are those that were asked."""

    job: str
    taken: str
    nodes: list[str]


class StackGroup(TypedDict):
    ranks: list[int]
    stack: str


class StackCapture(TypedDict):
    job: str
    taken: str | None
    ranks: dict[str, str]
    groups: list[StackGroup]


class IncidentList(TypedDict):
    job: str
    incidents: list[IncidentDetail]


class IncidentReport(IncidentFields, IncidentEvidence):
    """An incident with its evidence as text. `last_words` holds the tracebacks of all ranks."""

    job: str
    last_words: str
    last_lines: str
    stacks: dict[str, str]
    stack_groups: list[StackGroup]


# --- checkpoints, events, batches and logs


class StoredCheckpoint(TypedDict):
    """A directory in `checkpoint.dir`. Nullable keys are null if it has no readable manifest."""

    step: int
    state: str
    reason: str
    tier: str
    name: str
    attempt: int | None
    batch: str | None
    bytes: int | None
    saved_at: str | None
    world_size: int | None
    strategy: str | None


class CheckpointList(TypedDict):
    job: str
    checkpoints: list[StoredCheckpoint]


class EventList(TypedDict):
    job: str
    events: list[dict[str, Any]]


class BatchContents(TypedDict):
    job: str
    batch: str
    epoch: int | None
    ordinal: int | None
    skipped: bool
    step: int | None
    samples: list[Any]
    samples_are: str  # such as "indices of the dataset"
    known_end: bool  # False in a stream's unfinished epoch, which may end before these samples
    data: dict[str, Any]
    attempt: NotRequired[int]
    ranks: NotRequired[list[dict[str, Any]]]
    earlier: NotRequired[list[dict[str, Any]]]
    uses: NotRequired[list[dict[str, int]]]  # each attempt and step that has used the batch


class LogLines(TypedDict):
    job: str
    attempt: int
    ranks: list[int]
    lines: list[dict[str, Any]]
    cursor: NotRequired[str]
    next_page: NotRequired[str]
    stopped_early: NotRequired[bool]


# --- the dashboard


class LiveUpdate(LiveStatus):
    """`point` is the latest point of the time series, and `every_s` the interval of its usage samples."""

    stragglers: list[dict[str, Any]]
    point: dict[str, float | None]
    every_s: float
    steps_per_s: float | None
    stall: NotRequired[StallStatus | None]
    secrets_missing: list[str]


class DashboardState(TypedDict):
    job: str
    story: JobHistory
    now: LiveUpdate


class Forecasts(TypedDict):
    """What each command would do now. `save_mark` serves to ask for the outcome of a save that is requested next."""

    job: str
    attempt: int
    save: Forecast
    restart: Forecast
    stop: Forecast
    stop_now: Forecast
    save_mark: str


class SaveReport(SaveOutcome):
    job: str


class JobSettings(TypedDict):
    """`command` is the job's `run` in shell syntax, and `job_file` the resolved job file as YAML."""

    job: str
    command: str
    workdir: str
    run_dir: str
    job_file: str


class RankList(TypedDict):
    job: str
    ranks: list[PlacedRank]


class NodeFields(TypedDict):
    node: str
    state: str
    condition: str  # the word that is shown for the node: ok, unreachable, drained and so on
    heard_s: float | None  # the time since its last report
    host: str
    gpus: int
    gpu_status: list[GpuStatus]
    cores: int
    memory_bytes: int
    faults: int


class NodeHealth(NodeFields):
    closed: str  # why no attempt may start on the node, or ""
    load1: float
    memory_free_bytes: int
    standbys: list[int]


class JobNode(NodeHealth):
    """A node of a job. `first` is its lowest rank; `closed` says why no attempt may start on it."""

    first: int | None
    ranks: int


class JobNodeList(TypedDict):
    job: str
    nodes: list[JobNode]


class TimeSeries(TypedDict):
    """`columns` has a point per `steps_per_point` steps, and `usage` (memory and GPUs) one per `every_s`.

    A metric's column holds means. `NAME:min`, `NAME:max` and `NAME:non_finite` exist where they add to that. `omitted`
    is true if there are more metrics than columns. `time` has spans, from `from_s` to `to_s`, with an average rank's
    seconds in each part of its time account. Its `unseen` lists the parts that are not measured. `hangs` has the
    start and the end of each time without progress that follows an attempt's spans.
    """

    job: str
    every_s: float
    steps_per_point: int
    saving_s: float
    saving_by_attempt: NotRequired[dict[str, float]]
    columns: dict[str, list[float | None]]
    usage: dict[str, list[float | None]]
    time: NotRequired[dict[str, Any]]
    hangs: NotRequired[list[tuple[float, float]]]
    loss: LastLossStatus | None
    omitted: bool


class StepValues(TypedDict):
    """`columns` is like that of a TimeSeries, with one metric, a point per attempt and step, and no times."""

    job: str
    columns: dict[str, list[float | None]]


class AttemptExits(TypedDict):
    job: str
    attempt: int
    ends: list[ExitGroup]


# --- the cluster's nodes


class ClusterNode(NodeFields):
    reason: str
    jobs: list[str]
    quarantine_left_s: float
    drained: bool


class ClusterNodeList(TypedDict):
    nodes: list[ClusterNode]
    may_drain: bool  # this is a standing cluster, and the request has the admin's rights


class JoinToken(TypedDict):
    token: str
    valid_s: float


class PairBandwidth(TypedDict):
    nodes: list[str]
    bytes_per_s: int


class NodeCheckResult(TypedDict):
    """`faulty` and `unclear` map nodes to problems. `links` are failed pairs whose nodes passed with others."""

    passed: list[str]
    faulty: dict[str, str]
    links: list[list[str]]
    unclear: dict[str, str]
    busy: list[str]
    bandwidths: list[PairBandwidth]
    slow: dict[str, str]


class NodeDiagnostics(TypedDict):
    nodes: dict[str, dict[str, Any]]
    silent: list[str]  # the nodes that were asked and have not answered
