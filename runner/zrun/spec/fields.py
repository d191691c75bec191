"""Defines the name, type and description of every job.yaml field.

The parser, error messages, JSON schema and docs/reference/job-yaml.md derive from this table.
Defaults are in spec/job.py.
"""

from typing import Any, Final

from zrun.spec import job
from zrun.spec.field_types.bad_loss import ON_BAD_LOSS
from zrun.spec.field_types.block import Block, Field
from zrun.spec.field_types.command import Arguments, Commands, RunLine
from zrun.spec.field_types.kinds import BAD, ListOf, ScalarKind, choice, explicit, find_word, or_word
from zrun.spec.field_types.values import (
    ATTRIBUTE_NAMES,
    BACKOFFS,
    BOOLEAN,
    BUDGET,
    CADENCE,
    ENV,
    FALSE,
    FAULT,
    HOOK_NAMES,
    INTERFACE,
    JOB_NAME,
    LABELS,
    LIMIT,
    MEMORY_CADENCE,
    NODES,
    PATH,
    PHASES,
    PLACE,
    PREEMPT_SIGNAL,
    REGEX,
    RESUME,
    SIGNAL,
    SIZE,
    STEP_REGEX,
    STEPS,
    TEXT,
    VARIABLE,
    duration,
    number,
    unset,
)
from zrun.spec.plan import PLAN
from zrun.spec.syntax.nodes import Node
from zrun.spec.syntax.problem import Problems


class Match(Block):
    """A restart rule's condition. Parses to (exit code, signal, class, regex), with exactly one set."""

    def __init__(self) -> None:
        super().__init__(
            job.Rule,
            (
                Field("exit_code", unset(number("an exit code, 1 to 255", 1, 255)), "the rank's exit code"),
                Field("signal", unset(SIGNAL), "the signal that killed the rank"),
                Field("class", unset(FAULT), "the fault class", ("fault",)),
                Field("regex", unset(REGEX), "a pattern to search for in the exception and the last log lines"),
            ),
            "one of exit_code, signal, class, regex",
        )

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        values = self.collect(node, path, problems)
        if values is BAD:
            return BAD
        if len(values) != 1:
            found = "none" if not values else "several"
            hint = "write one rule per condition" if values else "for example {exit_code: 75}"
            return self.reject(node, f"{path}: exactly one condition is required, found {found}", problems, hint)
        return tuple(values.get(one.targets[0]) for one in self.fields)

    def show(self, value: Any) -> Any:
        return {one.name: one.kind.show(part) for one, part in zip(self.fields, value, strict=True) if part is not None}


STANDBY: Final = Block(
    job.Standby,
    (
        Field("enabled", BOOLEAN, "keep processes ready for a restart, with their imports done"),
        Field("cuda", FALSE, "accepted only as `false`: standbys never initialize CUDA"),
        Field("max_memory", SIZE, "keep no standbys if a rank's imports need more"),
        Field("paced", BOOLEAN, "where all CPUs are busy, a standby's imports take only about 1 % of one"),
    ),
)

RESOURCES: Final = Block(
    job.Resources,
    (
        Field("gpus", unset(number("a number of GPUs", at_most=1024)), "GPUs required per node"),
        Field(
            "cpus",
            unset(number("a number of CPUs", at_most=65536)),
            "CPUs per node to request from Slurm or Kubernetes",
        ),
        Field("memory", unset(SIZE), "memory required per node"),
        Field("shm", unset(SIZE), "free /dev/shm required per node"),
        Field("disk", unset(SIZE), "free disk space required in the run directory, on each node"),
    ),
)

SLURM: Final = Block(
    job.Slurm,
    (
        Field("partition", unset(TEXT), "sbatch's --partition"),
        Field("account", unset(TEXT), "sbatch's --account"),
        Field("qos", unset(TEXT), "sbatch's --qos"),
    ),
)

PLACEMENT: Final = Block(
    job.Placement,
    (
        Field(
            "hosts",
            ListOf(TEXT, "a list of node names"),
            "use only these nodes, by the name of the agent or of the pod's host",
        ),
        Field("exclude", ListOf(TEXT, "a list of node names"), "never use these nodes"),
        Field("labels", LABELS, "use only nodes that have all of these labels (`zrun agent --label KEY=VALUE`)"),
        Field(
            "spares",
            number("a number of nodes", at_most=1000),
            "nodes reserved to replace lost ones; the start does not wait for them",
        ),
        Field("interface", INTERFACE, "auto: gloo uses the network that all nodes share, and NCCL chooses"),
        Field(
            "gather",
            duration(above_zero=False),
            "with nodes: MIN:MAX, how long the start waits for more nodes once MIN are ready",
        ),
        Field(
            "wait",
            LIMIT,
            "how long a restart waits for missing nodes, before the job ends as PREEMPTED; auto: 5 min on Slurm, 30 "
            "min on Kubernetes, and else no limit",
        ),
    ),
)

WATCHDOG: Final = Block(
    job.Watchdog,
    (
        Field("enabled", BOOLEAN, "monitor every rank for hangs"),
        Field(
            "on_hang",
            choice("restart", "notify", "stop"),
            "notify: only report a confirmed hang; stop: fail the job",
        ),
        Field(
            "patience",
            LIMIT,
            "the wait before a hang that cannot be proved is ended; auto depends on what the rank does "
            "(docs/reference/watchdog.md)",
        ),
        Field(
            "collective",
            LIMIT,
            "timeout for a collective, unless its phase has a longer one; auto: the script's, or torch's default",
        ),
        Field("setup", LIMIT, "timeout for the start-up before the first step, and for the `setup` commands"),
        Field("first_step", LIMIT, "timeout for the first step, which may include compilation"),
        Field("step", LIMIT, "timeout for a step; auto: learned, and at least min_step"),
        Field("min_step", duration(0.1), "lower bound for the learned step timeout"),
        Field("eval", LIMIT, "timeout for an evaluation; auto: learned"),
        Field("save", LIMIT, "timeout for saving a checkpoint"),
        Field("exit", LIMIT, "how long a process may be idle after its script ends; auto: 10 min"),
        Field("phases", PHASES, "timeouts for `run.phase(NAME)`; those of unlisted phases are learned"),
        Field("node_check", or_word(duration(1.0), "off"), "timeout for each of the node check's two rounds"),
        Field(
            "node_check_at_start",
            BOOLEAN,
            "run the node check before the first attempt on several nodes; it only reports",
        ),
        Field(
            "replace_straggler",
            or_word(duration(), "off"),
            "replace a node that has been a straggler for this long, if another node is available",
        ),
        Field("log_pattern", STEP_REGEX, "reads the step from log lines, if zrun cannot detect the script's steps"),
    ),
)

BUDGETS: Final = Block(
    job.Budgets,
    tuple(
        Field(name, BUDGET, f"restarts allowed for {name} faults; refills when the job gets past its furthest step")
        for name in ("crash", "hang", "node", "preemption", "oom", "poison", "membership", "hardware")
    ),
)

RULE: Final = Block(
    job.Rule,
    (
        Field(
            "match",
            Match(),
            "the failures that the rule applies to",
            ("exit_code", "signal", "fault", "regex"),
            required=True,
        ),
        Field("do", choice("fail", "restart"), "fail at once, or restart whatever the fault's class"),
    ),
)

RESTART: Final = Block(
    job.Restart,
    (
        Field(
            "policy",
            choice("auto", "on-failure", "never"),
            "auto: restart, unless the script has appended to data files and taken no optimizer step. The default is "
            "on-failure if you set max_restarts, budgets, rules or args",
        ),
        Field(
            "max_restarts",
            number("a number of restarts", at_most=1_000_000),
            "restarts for all fault classes that have a budget; refills when the job gets past its furthest step; "
            "0: no automatic restart of any kind",
        ),
        Field("budgets", BUDGETS, "restart limits per fault class"),
        Field(
            "max_without_progress",
            number("a number of attempts", 1, 1_000_000),
            "the job fails after this many consecutive attempts without a new step",
        ),
        Field(
            "outage_wait",
            duration(above_zero=False),
            "how long to retry, without using a restart, while storage or a server is away; 0: count that as a crash",
        ),
        Field("lease", duration(0.5), "a node is lost after this long without a report or a collective"),
        Field(
            "fence",
            choice("confirm", "lease"),
            "when a single-node job may leave an unreachable node; confirm: once the agent responds, or at `zrun "
            "stop --now`; lease: when the lease expires, which stops its ranks even if only the coordinator is down",
        ),
        Field(
            "backoff",
            BACKOFFS,
            "delay before a restart, doubling from MIN to MAX; unlisted classes use that of crash, except that an "
            "outage's grows with its length, from 2s to 2m",
        ),
        Field(
            "rules",
            ListOf(RULE, "a list of {match: {...}, do: ...}"),
            "exceptions to the policy; the first match wins",
        ),
        Field("args", Arguments(), "arguments appended to `run` once an earlier attempt has saved something to resume"),
    ),
)

DATA: Final = Block(
    job.Data,
    (
        Field(
            "quarantine_after",
            number("a number of attempts", at_most=1000),
            "skip a batch, or without Session replace a sample, once it has made this many attempts fail; 0: never",
        ),
        Field(
            "max_quarantined",
            number("a number of batches or samples", at_most=1_000_000),
            "the job fails if more would be skipped or replaced; 0: none",
        ),
        Field(
            "on_bad_loss",
            ON_BAD_LOSS,
            "action when a step's loss is not finite or exceeds factor times the median of the last 100, or its "
            "update makes weights NaN; skip: roll back and quarantine the batch; stop: fail the job",
            ("on_bad_loss", "bad_loss_factor"),
        ),
    ),
)

KEEP: Final = Block(
    job.Keep,
    (
        Field(
            "last",
            explicit(number("a number of checkpoints", 1, 1_000_000), job.Keep().last),
            "how many to keep; unset: 3 with Session, and else 1 until the training ends",
            ("last", "last_explicit"),
        ),
        Field("every", or_word(STEPS, "off"), "permanently keep checkpoints at multiples of this step count"),
    ),
)

CHECKPOINT: Final = Block(
    job.Checkpoint,
    (
        Field("dir", PLACE, "a relative path starts at the run directory"),
        Field(
            "every",
            CADENCE,
            "the interval; unset: 500 steps with Session, and else 25 to 30 min; auto: with Session by save cost and "
            "failure rate, and else as if unset",
            ("every_steps", "every_s", "every_epochs", "every_auto", "every_explicit"),
        ),
        Field("initial", BOOLEAN, "save the initial state too, so that an early restart has the same weights"),
        Field(
            "memory_every",
            MEMORY_CADENCE,
            "interval of in-memory snapshots, at least 5 s on several nodes; auto: "
            "within 0.5 % of the training time; off: restart from disk only",
        ),
        Field(
            "memory_overlap",
            BOOLEAN,
            "copy a GPU's snapshot during the next step; not yet run on a real GPU, so try `zrun doctor --gpu` first",
        ),
        Field("keep", KEEP, "checkpoint retention policy"),
        Field(
            "resume",
            RESUME,
            "auto: resume from this run's newest valid checkpoint; never: start at step 0; a path or URL: resume "
            "from there (Session only). never and a path apply until this launch has committed its own checkpoint",
        ),
        Field(
            "capture_loop",
            BOOLEAN,
            "experimental: save and resume an unedited loop with its variables, or refuse it by name",
        ),
        Field("strict", BOOLEAN, "fail the job when a resume risk is found"),
        Field(
            "transient",
            ATTRIBUTE_NAMES,
            "attributes that carry nothing over a restart, and are neither restored nor reported: `name`, "
            "`Class.name` or a path from `zrun describe`; `*` stands for any text",
        ),
    ),
)

PREEMPT: Final = Block(
    job.Preempt,
    (
        Field(
            "signals",
            ListOf(PREEMPT_SIGNAL, "a list of signals"),
            "signals to `zrun launch` or an agent that make the job save and exit",
        ),
        Field("grace", duration(), "time allowed to save and exit"),
    ),
)

_EVENTS: Final = ("hang", "failed", "bad_loss", "slow", "growth", "restarted", "succeeded", "stopped", "preempted")
NOTIFY: Final = Block(
    job.Notify,
    (
        Field(
            "on",
            ListOf(choice(*_EVENTS), f"a list of {', '.join(_EVENTS)}"),
            "events to report, once each; hang: confirmed, or suspected for 30 s; bad_loss: the loss is not finite, "
            "which failed includes; slow: a wait for data, a straggler or a slowdown; growth: a leak will end the job",
        ),
        Field(
            "url_secret",
            VARIABLE,
            "your variable that holds the webhook's URL; it is a secret, and ranks do not get it",
        ),
    ),
)

LOGS: Final = Block(
    job.Logs,
    (
        Field("max_size", SIZE, "per attempt, divided among its ranks; beyond it, the middle of a log is dropped"),
        Field(
            "line_buffered",
            BOOLEAN,
            "line-buffer programs other than Python too, by preloading coreutils' libstdbuf.so",
        ),
    ),
)


_COUNT: Final = number("a whole number, auto, gpu or cpu", 1, 1024)
_DEVICES: Final = ("auto", "gpu", "cpu")
_PROCESSES: Final = ScalarKind(
    _COUNT.expects,
    lambda text: find_word(text, _DEVICES) or _COUNT.parse(text),
    {"anyOf": [_COUNT.form, choice(*_DEVICES).form]},
    lambda value: value,
)

JOB: Final = Block(
    job.JobSpec,
    (
        Field("version", number("1", 1, 1), "job file format version"),
        Field("name", JOB_NAME, "a launch resumes the last run of this name if that was interrupted or preempted"),
        Field(
            "nodes",
            NODES,
            "with MIN:MAX, the job shrinks when a node is lost, and grows back at a checkpoint",
            ("nodes_min", "nodes_max"),
        ),
        Field("nproc_per_node", _PROCESSES, "auto: one rank per GPU, also AMD's, or one if the node has none"),
        Field(
            "run",
            RunLine(),
            "what to run; a string is split by the shell's rules, without a shell, and a list is used as it is",
        ),
        Field("workdir", PATH, "the ranks' working directory, relative to the job file"),
        Field(
            "setup",
            Commands(),
            "run by bash before a node's first attempt; the ranks get the variables and the Python environment that "
            "they leave",
        ),
        Field("env", ENV, "the ranks' variables; values stay text (3e-4, 010, no)"),
        Field(
            "secrets",
            ListOf(VARIABLE, "a list of variable names"),
            "their values come from your environment, and are never stored",
        ),
        Field(
            "python",
            unset(PATH),
            "the ranks' interpreter; a path containing / is relative to workdir; default: the "
            "one that `setup` activates, else the one that runs zrun, or the one on PATH if pipx or `uv tool` "
            "installed zrun",
        ),
        Field(
            "launcher",
            choice("auto", "warm", "torchrun", "exec"),
            "auto, warm: standbys for restarts; torchrun: torchrun for every attempt; exec: `run` is a program or "
            "shell script, started once per rank",
        ),
        Field(
            "once_per_node",
            BOOLEAN,
            "`run` is a tool, shell script or launcher: it runs once on each node, without torchrun's variables, and "
            "zrun takes over where it starts ranks",
        ),
        Field(
            "numa_binding",
            choice("off", "node", "socket", "exclusive", "core-complex"),
            "torchrun's --numa-binding, if your torch has it: bind each rank to CPUs near its GPU; disables standbys",
        ),
        Field(
            "seed",
            explicit(number("a whole number, 0 or more"), 0),
            "sets ZRUN_SEED and seeds Python and NumPy (per rank), torch, and the sample order. Unset: 0 for "
            "scripts that use zrun's API; other scripts get a seed per job and rank",
            ("seed", "seed_explicit"),
        ),
        Field(
            "rng",
            choice("derived", "stream"),
            "derived: RNG state is derived from (seed, rank, step); stream: the script's RNG state is saved and "
            "restored",
        ),
        Field(
            "observe",
            BOOLEAN,
            "only report crashes and hangs: zrun kills, restarts, seeds and saves nothing, whatever other fields say",
        ),
        Field("disable_hooks", HOOK_NAMES, "features or single hooks not to install in the ranks"),
        Field("standby", STANDBY, "processes that wait to become the next attempt's ranks"),
        Field("resources", RESOURCES, "requirements checked on each node before the job starts"),
        Field("placement", PLACEMENT, "node selection"),
        Field("image", unset(TEXT), "container image on Kubernetes, and on Slurm with pyxis"),
        Field("slurm", SLURM, "where Slurm runs and bills the job"),
        Field("watchdog", WATCHDOG, "hang detection"),
        Field("restart", RESTART, "restart policy"),
        Field("data", DATA, "handling of batches and samples that make the job fail"),
        Field("checkpoint", CHECKPOINT, "checkpoint location, frequency and retention"),
        Field("preempt", PREEMPT, "preemption handling"),
        Field(
            "notify",
            ListOf(NOTIFY, "a list of {on: [...], url_secret: NAME}"),
            "notifications in Slack's webhook format; messages.jsonl records their delivery",
        ),
        Field("logs", LOGS, "capture of the ranks' output"),
        Field(
            "max_duration",
            or_word(duration(), "off"),
            "stop the job after this much wall time, measured from its first attempt; a resume starts it again",
        ),
        Field("stop_grace", duration(above_zero=False), "time allowed for a stopping job to save and exit"),
        Field("plan", PLAN, "model, cluster and batch description for `zrun plan`; does not affect training"),
        Field("labels", LABELS, "free-form labels for listing and filtering jobs"),
    ),
)


def paths(block: Block = JOB, prefix: str = "") -> tuple[str, ...]:
    """The dotted names of all fields."""
    found: list[str] = []
    for one in block.fields:
        found.append(prefix + one.name)
        if isinstance(one.kind, Block):
            found += paths(one.kind, f"{prefix}{one.name}.")
    return tuple(found)
