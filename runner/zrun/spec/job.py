"""The resolved job specification, with defaults applied and units converted to seconds and bytes.

These immutable structs are serialized as JSON and msgpack.

`JobSpec`, near the end, is the whole job. Most other structs are one block of job.yaml each, such as `restart:`.
fields.py describes every field for users, so the notes here cover only how a value is stored. An attribute that ends in
`_explicit` says that the user has set the field, even if to its default.
"""

from typing import Any, Final, Literal

import msgspec

from zrun.core.release import stamp, without_stamp
from zrun.core.strings import credentials

Launcher = Literal["auto", "torchrun", "exec"]
NODE_CHECK_S: Final = 60.0
GATHER_S: Final = 5.0
STOP_GRACE_S: Final = 120.0
OUTAGE_WAIT_S: Final = 1800.0
USUAL_MAX_QUARANTINED: Final = 10
"""The `data.max_quarantined` that zrun suggests, and that `data.on_bad_loss: skip` and a drill imply."""
LIMITS_WITH_DEFAULTS: Final = ("setup", "first_step", "min_step", "save")
"""The watchdog's limits whose default is not `auto`."""


class _Data(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Standby(_Data, frozen=True):
    enabled: bool = True
    cuda: bool = False
    max_memory_bytes: int = 8 << 30
    paced: bool = True


class Resources(_Data, frozen=True):
    """Per-node requirements; None means no requirement."""

    gpus: int | None = None
    memory_bytes: int | None = None
    shm_bytes: int | None = None
    disk_bytes: int | None = None
    cpus: int | None = None


class Slurm(_Data, frozen=True):
    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    time_s: float | None = None
    """Zero requests no limit, as in Slurm."""
    options: list[str] = []


class Placement(_Data, frozen=True):
    hosts: list[str] = []
    exclude: list[str] = []
    labels: dict[str, str] = {}
    spares: int = 0
    interface: str = "auto"
    wait_s: float | None = None
    gather_s: float = GATHER_S


class Watchdog(_Data, frozen=True):
    """Timeouts in seconds; None means auto (learned)."""

    enabled: bool = True
    on_hang: Literal["restart", "notify", "stop"] = "restart"
    patience_s: float | None = None
    setup_s: float | None = 1800.0
    first_step_s: float | None = 1800.0
    step_s: float | None = None
    min_step_s: float = 2.0
    eval_s: float | None = None
    save_s: float | None = 1800.0
    exit_s: float | None = None
    phases_s: dict[str, float] = {}
    log_pattern: str | None = None
    collective_s: float | None = None
    """None: the timeout of the process group."""
    node_check_s: float | None = NODE_CHECK_S
    replace_straggler_s: float | None = None
    """For `node_check_s` and `replace_straggler_s`, None means off."""
    node_check_at_start: bool = False
    explicit_defaults: list[str] = []
    """Those of LIMITS_WITH_DEFAULTS that the job sets to their default."""

    def is_set(self, name: str) -> bool:
        """Whether the job has chosen a duration for this field, such as `save`, even if that equals the default."""
        seconds = getattr(self, f"{name}_s")
        return seconds is not None and (name in self.explicit_defaults or seconds != getattr(Watchdog(), f"{name}_s"))


class Rule(_Data, frozen=True):
    """First match wins; exactly one of the four match fields is set."""

    do: Literal["fail", "restart"]
    exit_code: int | None = None
    signal: str | None = None
    fault: str | None = None
    """`class` in the file."""
    regex: str | None = None


class Backoff(_Data, frozen=True):
    min_s: float
    max_s: float


DEFAULT_BACKOFF: Final = {"crash": Backoff(1.0, 60.0), "node": Backoff(0.0, 0.0)}


class Budgets(_Data, frozen=True):
    """None = unlimited."""

    crash: int | None = 5
    hang: int | None = 5
    node: int | None = None
    preemption: int | None = None
    oom: int | None = 2
    poison: int | None = 3
    membership: int | None = 5
    hardware: int | None = 3


class Restart(_Data, frozen=True):
    policy: Literal["auto", "on-failure", "never"] = "auto"
    max_restarts: int = 10
    budgets: Budgets = Budgets()
    max_without_progress: int = 2
    lease_s: float = 60.0
    fence: Literal["confirm", "lease"] = "confirm"
    backoff: dict[str, Backoff] = msgspec.field(default_factory=lambda: dict(DEFAULT_BACKOFF))
    """Per fault class; unlisted classes use the value for crash."""
    rules: list[Rule] = []
    args: list[str] = []
    outage_wait_s: float = OUTAGE_WAIT_S
    request_explicit: bool = False
    """The job asks for restarts, although its values are those that its `rules` or `args` alone would give."""
    requesting_budgets: list[str] | None = None
    """The budgets that the job sets, if it sets neither `policy` nor `max_restarts`."""

    @property
    def is_requested(self) -> bool:
        """Whether the user has set `max_restarts`, a budget or the policy `on-failure`."""
        default = Restart()
        has_limits = (self.max_restarts, self.budgets) != (default.max_restarts, default.budgets)
        is_policy_set = self.policy == "on-failure" and not (self.rules or self.args)
        return has_limits or is_policy_set or self.request_explicit

    def is_requested_for(self, fault: str | None) -> bool:
        """Like `is_requested`, but a budget counts only for its own class of fault, and only if it allows a restart."""
        default = Restart()
        names = self.requesting_budgets
        if names is None and self.policy == "auto" and self.max_restarts == default.max_restarts:
            all_names = Budgets.__struct_fields__
            names = [name for name in all_names if getattr(self.budgets, name) != getattr(default.budgets, name)]
        if names is None:
            return self.is_requested
        name = fault if fault in Budgets.__struct_fields__ else "crash"
        return fault is not None and name in names and getattr(self.budgets, str(name)) != 0


class Data(_Data, frozen=True):
    quarantine_after: int = 2
    max_quarantined: int = 0
    on_bad_loss: Literal["off", "skip", "stop"] = "off"
    bad_loss_factor: float | None = None
    """None: only a loss that is not finite is bad."""
    max_explicit: bool = False

    @property
    def has_limit(self) -> bool:
        """Whether the job has chosen `max_quarantined`, or has got it from an earlier release."""
        return self.max_explicit or self.max_quarantined > 0

    @property
    def forbids_quarantine(self) -> bool:
        """Whether the job has set the limit to 0. Under the default of 0, zrun still looks for the data to name."""
        return self.max_explicit and not self.max_quarantined


class Keep(_Data, frozen=True):
    last: int = 3
    every_steps: int | None = 1000
    last_explicit: bool = False
    every_explicit: bool = False

    @property
    def has_default_every(self) -> bool:
        """Whether nobody has asked for the milestones, so that they may make room for a save."""
        return not self.every_explicit and self.every_steps == Keep().every_steps


class Checkpoint(_Data, frozen=True):
    """Exactly one of every_steps, every_s and every_epochs is set. A relative `dir` is under the run directory."""

    dir: str = "checkpoints"
    every_steps: int | None = 500
    every_s: float | None = None
    initial: bool = True
    memory_every: str = "auto"
    keep: Keep = Keep()
    resume: str = "auto"
    """auto | never | a path, made absolute."""
    strict: bool = False
    every_epochs: int | None = None
    every_auto: bool = False
    """The ranks choose the interval. `every_s` then serves only estimates."""
    memory_overlap: bool = False
    transient: list[str] = []
    every_explicit: bool = False
    """The job names an interval, which may equal the default."""
    capture_loop: bool = False


class Preempt(_Data, frozen=True):
    signals: list[str] = msgspec.field(default_factory=lambda: ["TERM", "USR1"])
    grace_s: float = 600.0


class Notify(_Data, frozen=True):
    """`url_secret` names the submitter's variable that contains the URL. It is not passed to workers."""

    on: list[str]
    url_secret: str


class Logs(_Data, frozen=True):
    max_size_bytes: int = 1 << 30
    line_buffered: bool = False


class Plan(_Data, frozen=True):
    """Inputs of `zrun plan`; None means unspecified. Bandwidths are bytes per second, and fractions are 0 to 1."""

    # The model
    params: int | None = None
    frozen: int | None = None
    model: str | None = None
    loss: str | None = None
    layers: int | None = None
    deltanet_layers: int | None = None
    hidden: int | None = None
    heads: int | None = None
    kv_heads: int | None = None
    head_width: int | None = None
    inner: int | None = None
    mlp: Literal["gated", "plain"] | None = None
    dropout: bool | None = None
    vocabulary: int | None = None
    wrap: str | None = None

    # The ranks and their memory
    world: int | None = None
    ranks_per_node: int | None = None
    memory_bytes: int | None = None
    headroom: float | None = None

    # The training
    recipe: str | None = None
    strategy: Literal["ddp", "zero1", "zero2", "zero3", "fsdp-noreshard", "hsdp", "hpz", "mics"] | None = None
    optimizer: Literal["foreach", "fused", "loop"] | None = None
    ddp_buckets: Literal["copy", "view"] | None = None
    micro_batch: int | None = None
    accumulate: int | None = None
    sync: Literal["every", "last"] | None = None
    sequence: int | None = None
    checkpointing: Literal["none", "full"] | None = None
    attention: Literal["flash", "quadratic"] | None = None

    # The speeds of the network, the devices and the storage
    routing: Literal["flat", "hierarchical"] | None = None
    intra: float | None = None
    """The bandwidth within a node. `inter` is that between nodes."""
    inter: float | None = None
    latency_intra_s: float | None = None
    latency_inter_s: float | None = None
    flops: float | None = None
    mfu: float | None = None
    storage: float | None = None
    staging: float | None = None

    # Failures and their cost
    failures: float | None = None
    """Failures per 1000 node-days."""
    detection_s: float | None = None
    restart_s: float | None = None
    stall_s: float | None = None


class Torchrun(_Data, frozen=True):
    """What a torchrun command line says beyond the job's fields. It has no form in a job file."""

    role: str = "default"
    run_id: str = ""
    """Empty: a UUID, as with --standalone."""
    max_restarts: int = 0
    host: str = ""
    """The machine on which the command was given. `address` means nothing if the job is resumed elsewhere."""
    address: str = ""
    """MASTER_ADDR; empty if zrun chooses."""
    port: int = 0
    """MASTER_PORT; 0 for any free port."""
    port_required: bool = False
    """If `port` is taken, the job fails instead of using another."""
    signals: tuple[str, ...] = ("QUIT",)
    """The signals, besides INT and TERM, that end the job and are passed on to the script."""

    earlier_attempts: int = 0
    """How many attempts the run made in a run directory that is gone. Its checkpoints bear their numbers."""
    taken_over: bool = False
    """The job comes from a launcher that the user's command has reached, and that zrun has taken over."""
    options: dict[str, str] = {}
    """zrun's options that are not fields, such as `fresh`. They also apply to the launches that the command makes."""
    no_defaults: tuple[str, ...] = ()
    """The variables that do not get torchrun's default, because the launcher that was taken over has none."""
    is_stage: bool = False
    """What was taken over is no launcher, but a Python program that the command runs."""
    is_task: bool = False
    """Without zrun, srun would have started the script itself."""
    is_shell_line: bool = False
    """The job is one line of a shell script, and so gets a seed of its own even without `has_own_seed`."""


class CodeCopy(_Data, frozen=True):
    """The copy in which a job with `copy_code` runs (formats/code_copies.py). It has no form in a job file."""

    folder: str
    root: str
    """The project's counterpart, inside `folder`."""
    project: str
    alias: str = ""
    """The project's path as the user has spelled it, if that has links."""
    uv_project: str = ""
    """The project's folder with the job's pyproject.toml."""


class JobSpec(_Data, frozen=True):
    """A resolved job. Names match docs/reference/job-yaml.md; durations end in `_s`, and sizes in `_bytes`."""

    name: str
    run: list[str]
    """Split like a shell line: script or `-m module`, and arguments."""
    version: int = 1
    nodes_min: int = 1
    nodes_max: int = 1
    nproc_per_node: int | Literal["auto", "gpu", "cpu"] = "auto"
    workdir: str = "."
    """Absolute after loading."""
    setup: str | None = None
    env: dict[str, str] = {}
    secrets: list[str] = []
    python: str | None = None
    """None: the one that `setup` activates, else `active_python`, else the default of core/interpreters.py."""
    launcher: Launcher = "auto"
    seed: int = 0
    rng: Literal["derived", "stream"] = "derived"
    """`derived` is also stored for a job that does not set the field. See `chosen_rng`."""

    # The blocks of job.yaml. `plan` and `slurm` follow below.
    standby: Standby = Standby()
    resources: Resources = Resources()
    placement: Placement = Placement()
    watchdog: Watchdog = Watchdog()
    restart: Restart = Restart()
    data: Data = Data()
    checkpoint: Checkpoint = Checkpoint()
    preempt: Preempt = Preempt()
    notify: list[Notify] = []
    logs: Logs = Logs()

    max_duration_s: float | None = None
    stop_grace_s: float = STOP_GRACE_S
    plan: Plan = Plan()
    labels: dict[str, str] = {}
    allow_changed: list[str] = []
    """From `--allow-changed KEY`."""
    seed_explicit: bool = False
    """The job sets `seed`, so scripts that do not use zrun's API are seeded too."""
    has_own_seed: bool = True
    """False for a run that 0.10.0 or an earlier release has begun, in which a script that imports zrun gets 0."""
    rng_explicit: bool = False
    numa_binding: Literal["off", "node", "socket", "exclusive", "core-complex"] = "off"
    observe: bool = False
    """zrun only reports faults. `apply_observe` has already switched off the fields that would make it act."""
    disable_hooks: list[str] = []
    torchrun: Torchrun | None = None
    """Set if the job was started in the torchrun form, `zrun [OPTIONS] SCRIPT`."""
    image: str | None = None
    slurm: Slurm = Slurm()
    once_per_node: bool = False
    """`run` is a command as the user would type it, so it gets none of torchrun's variables."""
    active_python: str | None = None
    """The Python that was active at the launch, if pipx or `uv tool` has installed zrun. A resume keeps it."""
    copy_code: bool = False
    code_copy: CodeCopy | None = None
    """Set once the copy is made. The other fields keep the project's paths; see copied_job.py."""

    @property
    def credential_names(self) -> list[str]:
        """Names of the references that stand for undeclared credentials (core/strings/credentials.py)."""
        texts = (*self.run, *self.env.values(), self.setup or "", *self.restart.args)
        return list(dict.fromkeys(name for text in texts for name in credentials.REFERENCE.findall(text)))

    @property
    def secret_names(self) -> list[str]:
        """Names of the secrets sent at submission: the workers' secrets, and webhook URLs, which workers never see."""
        webhooks = (webhook.url_secret for webhook in self.notify)
        return list(dict.fromkeys([*self.secrets, *self.credential_names, *webhooks]))

    @property
    def chosen_rng(self) -> str | None:
        """The `rng` that the job sets, or None if it leaves the choice to the script and its saved state."""
        return self.rng if self.rng_explicit or self.rng == "stream" else None

    @property
    def worker_arguments(self) -> list[str]:
        """The arguments of `python -m zrun.worker`. Python code runs inside the rank with any launcher."""
        execute = self.launcher == "exec" and self.run[0] != "-m" and not self.run[0].endswith(".py")
        return ["-m", "zrun.worker.exec_program", *self.run] if execute else self.run

    @property
    def may_run_own_launcher(self) -> bool:
        """Whether `run` may start ranks through a launcher of its own, since the job does not ask for several."""
        return self.once_per_node or (self.nproc_per_node in (1, "auto") and not self.nodes_are_srun_tasks)

    @property
    def is_task(self) -> bool:
        return self.torchrun is not None and self.torchrun.is_task

    @property
    def nodes_are_srun_tasks(self) -> bool:
        """Whether each node is one task of an srun step, with one rank that gets none of torchrun's variables."""
        return self.is_task and not self.once_per_node

    @property
    def is_stage(self) -> bool:
        """Whether the job is a Python program that a command runs without a launcher."""
        return self.torchrun is not None and self.torchrun.is_stage

    @property
    def is_shell_line(self) -> bool:
        return self.torchrun is not None and self.torchrun.is_shell_line

    @property
    def is_typed_command(self) -> bool:
        """Whether rank 0 is a command that the user has typed after `zrun`, or a Python program that this command runs.

        It is False for a job file, and for the ranks of a launcher that zrun has taken over.
        """
        torchrun = self.torchrun
        return self.once_per_node and torchrun is not None and (torchrun.is_stage or not torchrun.taken_over)

    @property
    def wants_standbys(self) -> bool:
        return self.standby.enabled and self.launcher == "auto" and self.numa_binding == "off"


def apply_observe(spec: JobSpec) -> JobSpec:
    """With `observe`, switch off every field that would make zrun act on the job."""
    if not spec.observe:
        return spec
    replace = msgspec.structs.replace
    return replace(
        spec,
        restart=replace(spec.restart, policy="never", args=[]),
        watchdog=replace(spec.watchdog, on_hang="notify", collective_s=None, replace_straggler_s=None),
        standby=replace(spec.standby, enabled=False),
        checkpoint=replace(spec.checkpoint, memory_every="off", strict=False, capture_loop=False),
        data=replace(spec.data, on_bad_loss="off", bad_loss_factor=None),
    )


def spec_from_dict(value: dict[str, Any]) -> JobSpec:
    """Load a serialized spec. Raises msgspec.ValidationError if it does not match this version's schema.

    A spec that an earlier release may have stored must pass through zrun.migrations first.
    """
    return apply_observe(msgspec.convert(without_stamp(value), JobSpec))


def spec_to_dict(spec: JobSpec) -> dict[str, Any]:
    """Serialize a spec, with every field and with the stamp of this release."""
    return stamp(msgspec.to_builtins(spec))


def keep_milestones(spec: JobSpec, stored: dict[str, Any]) -> JobSpec:
    """Return `spec` for the run `stored`, which may be {}. If that has asked for its milestones, they stay for good."""
    if not stored.get("checkpoint", {}).get("keep", {}).get("every_explicit"):
        return spec
    replace = msgspec.structs.replace
    return replace(spec, checkpoint=replace(spec.checkpoint, keep=replace(spec.checkpoint.keep, every_explicit=True)))


def keep_data_limit(spec: JobSpec, stored: dict[str, Any]) -> JobSpec:
    """Return `spec` for the run `stored`, which may be {}. It keeps its `data.max_quarantined` unless that is set."""
    if spec.data.has_limit:
        return spec
    data = stored.get("data", {})
    limit = {name: data[name] for name in ("max_quarantined", "max_explicit") if name in data}
    return msgspec.structs.replace(spec, data=msgspec.structs.replace(spec.data, **limit))


def keep_seeding(spec: JobSpec, stored: dict[str, Any]) -> JobSpec:
    """Return `spec` for resuming the run `stored`. A run keeps its seed, or its random splits would change."""
    if spec.torchrun is not None and (stored_launch := stored.get("torchrun")):
        torchrun = msgspec.structs.replace(spec.torchrun, is_shell_line=stored_launch["is_shell_line"])
        spec = msgspec.structs.replace(spec, torchrun=torchrun)
    spec = msgspec.structs.replace(spec, has_own_seed=stored.get("has_own_seed", spec.has_own_seed))
    return msgspec.structs.replace(spec, seed_explicit=True) if stored.get("seed_explicit") else spec
