"""Defines the name, type and description of every job.yaml field.

The parser, error messages, JSON schema and docs/reference/job-yaml.md derive from this table.
Defaults are in spec/job.py. `JOB`, near the end, is the top level of the file.

A `Block` is a YAML mapping that fills one struct of spec/job.py. Each `Field` in it has a name, a type and a
description. A fourth argument lists the struct's attributes if they are not named after the field: `nodes: 2:4` sets
`nodes_min` and `nodes_max`. Three functions modify a type:

    omitted_if_none(TEXT)               the value is None if the job leaves the field out
    or_word(STEPS, "off")               the word is accepted too, and stands for None or for a third argument
    with_explicit_flag(type, default)   the value is a pair, whose second item says whether the job has set the field
"""

from typing import Any, Final

from zrun.spec import job
from zrun.spec.field_types.bad_loss import ON_BAD_LOSS
from zrun.spec.field_types.block import Block, Field
from zrun.spec.field_types.command import Arguments, Commands, RunLine
from zrun.spec.field_types.kinds import BAD, ListOf, ScalarKind, choice, find_word, or_word, with_explicit_flag
from zrun.spec.field_types.sbatch import SbatchOptions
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
    omitted_if_none,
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
                Field("exit_code", omitted_if_none(number("an exit code, 1 to 255", 1, 255)), "The rank's exit code."),
                Field("signal", omitted_if_none(SIGNAL), "The signal that killed the rank."),
                Field(
                    "class",
                    omitted_if_none(FAULT),
                    "The incident's class (docs/reference/faults.md#classes-and-budgets).",
                    ("fault",),
                ),
                Field(
                    "regex", omitted_if_none(REGEX), "A pattern to search for in the exception and the last log lines."
                ),
            ),
            "one of exit_code, signal, class, regex",
        )

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        """Parse `{exit_code: 75}` to `(75, None, None, None)`. After a mistake, add it to `problems` and return BAD."""
        values = self.collect(node, path, problems)
        if values is BAD:
            return BAD
        if len(values) != 1:
            how_many = "none" if not values else "several"
            hint = "write one rule per condition" if values else "for example {exit_code: 75}"
            return self.reject(node, f"{path}: exactly one condition is required, found {how_many}", problems, hint)
        return tuple(values.get(field.attribute_names[0]) for field in self.fields)

    def show(self, value: Any) -> Any:
        """Turn the tuple back into its mapping."""
        return {
            field.name: field.kind.show(part)
            for field, part in zip(self.fields, value, strict=True)
            if part is not None
        }


class WatchdogBlock(Block):
    """Tells a limit that the job sets to its default from one that it leaves out. zrun may cut only the latter."""

    def collect(self, node: Node, path: str, problems: Problems) -> Any:
        values = super().collect(node, path, problems)
        if values is not BAD:
            values["explicit_defaults"] = [
                name for name in job.LIMITS_WITH_DEFAULTS if values.get(f"{name}_s") == self.default(self.by_name[name])
            ]
        return values

    def show(self, value: Any) -> Any:
        """Omit the limits that the job leaves out, which would count as set when the result is loaded."""
        shown = super().show(value)
        for name in job.LIMITS_WITH_DEFAULTS:
            if getattr(value, f"{name}_s") is not None and not value.is_set(name):
                del shown[name]
        return shown


STANDBY: Final = Block(
    job.Standby,
    (
        Field("enabled", BOOLEAN, "Keep a process ready for each rank's restart, with the script's imports done."),
        Field("cuda", FALSE, "Only `false` is accepted, because a standby never initializes CUDA."),
        Field("max_memory", SIZE, "Keep no standbys if one rank's imports need more memory than this."),
        Field("paced", BOOLEAN, "While all CPUs are busy, limit a standby's imports to about 1 % of one CPU."),
    ),
)

RESOURCES: Final = Block(
    job.Resources,
    (
        Field(
            "gpus",
            omitted_if_none(number("a number of GPUs", at_most=1024)),
            "The number of GPUs that each node must have.",
        ),
        Field(
            "cpus",
            omitted_if_none(number("a number of CPUs", at_most=65536)),
            "The number of CPUs per node to request from Slurm or Kubernetes.",
        ),
        Field("memory", omitted_if_none(SIZE), "The memory that each node must have."),
        Field("shm", omitted_if_none(SIZE), "The free space that each node must have in /dev/shm."),
        Field("disk", omitted_if_none(SIZE), "The free space that each node must have in the run directory."),
    ),
)

SLURM: Final = Block(
    job.Slurm,
    (
        Field("partition", omitted_if_none(TEXT), "The value of sbatch's --partition."),
        Field("account", omitted_if_none(TEXT), "The value of sbatch's --account."),
        Field("qos", omitted_if_none(TEXT), "The value of sbatch's --qos."),
        Field(
            "time",
            omitted_if_none(or_word(duration(), "unlimited", 0.0)),
            "The time limit of each allocation, which is sbatch's --time. Near the limit, the job saves and is "
            "requeued.",
        ),
        Field("options", SbatchOptions(), "Any other options of sbatch, as a string or a list."),
    ),
)

PLACEMENT: Final = Block(
    job.Placement,
    (
        Field(
            "hosts",
            ListOf(TEXT, "a list of node names"),
            "Use only these nodes. A node's name is that of its agent, or on Kubernetes that of the pod's host.",
        ),
        Field("exclude", ListOf(TEXT, "a list of node names"), "Never use these nodes."),
        Field("labels", LABELS, "Use only nodes that have all of these labels (`zrun agent --label KEY=VALUE`)."),
        Field(
            "spares",
            number("a number of nodes", at_most=1000),
            "The number of nodes to reserve as replacements for lost ones. The job starts without waiting for them.",
        ),
        Field(
            "interface",
            INTERFACE,
            "The network on which the ranks communicate. With `auto`, gloo uses the network that all nodes share, and "
            "NCCL chooses by itself.",
        ),
        Field(
            "gather",
            duration(above_zero=False),
            "With `nodes: MIN:MAX`, how long the job waits for more nodes once MIN nodes are ready.",
        ),
        Field(
            "wait",
            LIMIT,
            "How long a restart waits for missing nodes before the job ends as PREEMPTED. `auto` is 5 min on Slurm, "
            "30 min on Kubernetes, and unlimited elsewhere.",
        ),
    ),
)

WATCHDOG: Final = WatchdogBlock(
    job.Watchdog,
    (
        Field("enabled", BOOLEAN, "Watch every rank for hangs."),
        Field(
            "on_hang",
            choice("restart", "notify", "stop"),
            "What zrun does when a hang is proved or outlasts the patience. `notify` only reports the hang, and "
            "`stop` fails the job.",
        ),
        Field(
            "patience",
            LIMIT,
            "How long zrun waits before it ends a hang that it cannot prove. With `auto`, the wait depends on what "
            "the rank is doing (docs/reference/watchdog.md#patience).",
        ),
        Field(
            "collective",
            LIMIT,
            "How long a rank may wait in a collective, unless the current phase has a longer limit. `auto` is the "
            "timeout of the script's process group, or else torch's default.",
        ),
        Field(
            "setup", LIMIT, "The phase limit of the script's set-up, and the time limit of the job's `setup` commands."
        ),
        Field("first_step", LIMIT, "The phase limit of the first step, which may include compilation."),
        Field("step", LIMIT, "The phase limit of a step. With `auto`, zrun learns the limit from the job's steps."),
        Field("min_step", duration(0.1), "The lowest value that the learned limit of a step may have."),
        Field(
            "eval",
            LIMIT,
            "The phase limit of an evaluation. With `auto`, zrun learns the limit from the job's evaluations.",
        ),
        Field("save", LIMIT, "The phase limit for saving a checkpoint."),
        Field(
            "exit",
            LIMIT,
            "How long a rank may be idle after the script's last line before zrun kills it. `auto` is 10 min.",
        ),
        Field(
            "phases",
            PHASES,
            "The limits of the phases that the script declares with `run.phase(NAME)`. zrun learns the limit of a "
            "phase that is not listed.",
        ),
        Field("node_check", or_word(duration(1.0), "off"), "The time limit for each of the node check's two rounds."),
        Field(
            "node_check_at_start",
            BOOLEAN,
            "Run the node check before the first attempt of a job with several nodes. zrun only reports the result.",
        ),
        Field(
            "replace_straggler",
            or_word(duration(), "off"),
            "Replace a node that has been a straggler for this long, if another node is available.",
        ),
        Field(
            "log_pattern",
            STEP_REGEX,
            "Read the step from the log lines that match this pattern, if zrun cannot see the script's steps.",
        ),
    ),
)

BUDGETS: Final = Block(
    job.Budgets,
    tuple(
        Field(name, BUDGET, f"The restarts for {name} faults. They refill when the job gets past its furthest step.")
        for name in ("crash", "hang", "node", "preemption", "oom", "poison", "membership", "hardware")
    ),
)

RULE: Final = Block(
    job.Rule,
    (
        Field(
            "match",
            Match(),
            "The failures to which the rule applies.",
            ("exit_code", "signal", "fault", "regex"),
            required=True,
        ),
        Field(
            "do",
            choice("fail", "restart"),
            "`fail` fails the job at once. `restart` restarts the job, whatever the fault's class.",
        ),
    ),
)


class RestartBlock(Block):
    def show(self, value: Any) -> Any:
        """Leave out the fields that would ask for restarts, if the policy only follows from other fields."""
        shown = super().show(value)
        if value.requesting_budgets is not None:
            shown["budgets"] = {name: shown["budgets"][name] for name in value.requesting_budgets}
            return {name: part for name, part in shown.items() if name not in ("policy", "max_restarts")}
        is_implied = value.policy == "on-failure" and not value.is_requested
        omitted = ("policy", "max_restarts", "budgets") if is_implied else ()
        return {name: part for name, part in shown.items() if name not in omitted}


RESTART: Final = RestartBlock(
    job.Restart,
    (
        Field(
            "policy",
            choice("auto", "on-failure", "never"),
            "`auto` restarts the job after a fault, unless that "
            "[would do damage](faults.md#when-a-restart-would-do-damage). With `on-failure`, the job asks for restarts "
            "in those cases too.",
        ),
        Field(
            "max_restarts",
            number("a number of restarts", at_most=1_000_000),
            "The total number of restarts for all fault classes whose budget is limited. The total refills when the "
            "job gets past its furthest step. With 0, zrun makes no restart of any kind.",
        ),
        Field("budgets", BUDGETS, "The number of restarts for each fault class."),
        Field(
            "max_without_progress",
            number("a number of attempts", 1, 1_000_000),
            "zrun restarts this many attempts in a row that end without a new step. The next such attempt fails the "
            "job.",
        ),
        Field(
            "outage_wait",
            duration(above_zero=False),
            "How long zrun keeps restarting, without using a budget, while storage or a server is away. With 0, an "
            "outage counts as a crash.",
        ),
        Field("lease", duration(0.5), "A node counts as lost after this long without a report or a collective."),
        Field(
            "fence",
            choice("confirm", "lease"),
            "When a job with one node may leave that node while it is unreachable. With `confirm`, the job waits "
            "until the agent responds, or until `zrun stop --now`. With `lease`, the job leaves when the lease "
            "expires, so the node stops its ranks even if only the coordinator is down.",
        ),
        Field(
            "backoff",
            BACKOFFS,
            "The delay before a restart, which doubles from MIN to MAX while the job makes no progress. A class that "
            "is not listed has the delay of `crash`, except for `outage`, whose delay grows with the outage from 2s "
            "to 2m.",
        ),
        Field(
            "rules",
            ListOf(RULE, "a list of {match: {...}, do: ...}"),
            "Exceptions to the policy. The first rule that matches applies.",
        ),
        Field(
            "args", Arguments(), "Arguments that zrun appends to `run` once an earlier attempt has saved a checkpoint."
        ),
    ),
)

DATA: Final = Block(
    job.Data,
    (
        Field(
            "quarantine_after",
            number("a number of attempts", at_most=1000),
            "Once a sample has made this many attempts fail, zrun replaces it, if `max_quarantined` allows that. Under "
            "`Session`, zrun skips the whole batch instead. Under Trainer and Lightning, it skips a step whose forward "
            "or backward pass has raised this often. With 0, zrun replaces and skips nothing.",
        ),
        Field(
            "max_quarantined",
            with_explicit_flag(number("a number of batches or samples", at_most=1_000_000), 0),
            "How many samples or batches zrun may replace or skip. One more fails the job. The default is 0, but "
            f"`on_bad_loss: skip` may then skip {job.USUAL_MAX_QUARANTINED}, and a resumed run keeps its limit.",
            ("max_quarantined", "max_explicit"),
        ),
        Field(
            "on_bad_loss",
            ON_BAD_LOSS,
            "What zrun does when a step's loss is not finite, or the step's update makes weights NaN. `skip` rolls "
            "back and leaves the batch out, and `stop` fails the job. With `factor`, a loss above that multiple of "
            "the median of the last 100 losses is bad too.",
            ("on_bad_loss", "bad_loss_factor"),
        ),
    ),
)

KEEP: Final = Block(
    job.Keep,
    (
        Field(
            "last",
            with_explicit_flag(number("a number of checkpoints", 1, 1_000_000), job.Keep().last),
            "How many of the newest checkpoints to keep. The default is 3 with `Session`. Otherwise zrun keeps 1, and "
            "deletes it when the job has succeeded.",
            ("last", "last_explicit"),
        ),
        Field(
            "every",
            with_explicit_flag(or_word(STEPS, "off"), job.Keep().every_steps),
            "Also keep each checkpoint whose step is a multiple of this number. If you set it, they stay for good. "
            "Otherwise it is 1000 steps, and the oldest go when a save lacks room. Without `Session`, the default "
            "applies only if you set `last`.",
            ("every_steps", "every_explicit"),
        ),
    ),
)

CHECKPOINT: Final = Block(
    job.Checkpoint,
    (
        Field("dir", PLACE, "Where zrun writes its checkpoints. A relative path starts at the run directory."),
        Field(
            "every",
            CADENCE,
            "The interval between checkpoints. `auto` is 5 to 25 min, depending on how long a write takes. The "
            "default is 500 steps with `Session`, 30 min where the program writes the checkpoint, and otherwise "
            "`auto`.",
            ("every_steps", "every_s", "every_epochs", "every_auto", "every_explicit"),
        ),
        Field(
            "initial", BOOLEAN, "Also save the initial state, so that an early restart begins with the same weights."
        ),
        Field(
            "memory_every",
            MEMORY_CADENCE,
            "The interval between snapshots, which is at least 5 s on several nodes. With `auto`, snapshots take up "
            "to 0.5 % of the training time. With `off`, a restart resumes from disk.",
        ),
        Field(
            "memory_overlap",
            BOOLEAN,
            "Copy a GPU's snapshot during the next step. This has not run on a real GPU yet, so try `zrun doctor "
            "--gpu` first.",
        ),
        Field("keep", KEEP, "Which checkpoints to keep."),
        Field(
            "resume",
            RESUME,
            "`auto` resumes from this run's newest intact state, and `never` starts over. A path or URL starts a "
            "`Session` from the checkpoint there. For a `Session`, `never` and a path apply only until the job has "
            "written its own checkpoint.",
        ),
        Field(
            "capture_loop",
            BOOLEAN,
            "Experimental. Save and resume an unedited plain loop with its variables (docs/reference/capture-loop.md).",
        ),
        Field("strict", BOOLEAN, "Fail the job when zrun finds a resume risk."),
        Field(
            "transient",
            ATTRIBUTE_NAMES,
            "The attributes that zrun neither restores nor reports. Each entry is `name`, `Class.name` or a path from "
            "`zrun describe`, in which `*` stands for any text.",
        ),
    ),
)

PREEMPT: Final = Block(
    job.Preempt,
    (
        Field(
            "signals",
            ListOf(PREEMPT_SIGNAL, "a list of signals"),
            "The signals that preempt the job when they are sent to `zrun launch` or to an agent.",
        ),
        Field("grace", duration(), "The time that a preempted job has to save and exit."),
    ),
)

_EVENTS: Final = (
    "hang",
    "failed",
    "bad_loss",
    "slow",
    "growth",
    "edited",
    "restarted",
    "succeeded",
    "stopped",
    "preempted",
)
NOTIFY: Final = Block(
    job.Notify,
    (
        Field(
            "on",
            ListOf(choice(*_EVENTS), f"a list of {', '.join(_EVENTS)}"),
            "The events to report, once each. `hang` is a hang that is confirmed, or has been suspected for 30 s. "
            "`bad_loss` is a loss that is not finite, and `failed` includes that event. `slow` is a wait for data, a "
            "straggler or a slowdown. `growth` is a leak that will end the job. `edited` is an edit that would "
            "stop a restart, and `failed` includes that event too.",
        ),
        Field(
            "url_secret",
            VARIABLE,
            "The variable in your environment that holds the webhook's URL. zrun treats the URL as a secret, and the "
            "ranks do not get the variable.",
        ),
    ),
)

LOGS: Final = Block(
    job.Logs,
    (
        Field(
            "max_size",
            SIZE,
            "The most output to store for one attempt, divided among its ranks. Beyond that size, zrun drops the "
            "middle of a rank's log.",
        ),
        Field(
            "line_buffered",
            BOOLEAN,
            "Line-buffer the output of programs other than Python too, by preloading coreutils' libstdbuf.so.",
        ),
    ),
)


_COUNT: Final = number("a whole number, auto, gpu or cpu", 1, 1024)
_DEVICES: Final = ("auto", "gpu", "cpu")
_PROCESSES: Final = ScalarKind(
    expects=_COUNT.expects,
    parse=lambda text: find_word(text, _DEVICES) or _COUNT.parse(text),
    json_schema={"anyOf": [_COUNT.json_schema, choice(*_DEVICES).json_schema]},
    write=lambda value: value,
)

JOB: Final = Block(
    job.JobSpec,
    (
        Field("version", number("1", 1, 1), "The version of the job file's format."),
        Field(
            "name",
            JOB_NAME,
            "The job's name. A launch resumes an unfinished run of this name "
            "(docs/reference/job-files.md#launching-again).",
        ),
        Field(
            "nodes",
            NODES,
            "The number of nodes. With MIN:MAX, the job shrinks when a node is lost, and grows back at a checkpoint.",
            ("nodes_min", "nodes_max"),
        ),
        Field(
            "nproc_per_node",
            _PROCESSES,
            "The number of ranks on each node. `auto` is one rank per GPU, also for AMD's, or one rank on a node "
            "without GPUs.",
        ),
        Field(
            "run",
            RunLine(),
            "What to run (docs/reference/job-files.md#the-run-field). zrun splits a string by the shell's rules, but "
            "runs no shell. zrun uses a list as it is.",
        ),
        Field("workdir", PATH, "The ranks' working directory, relative to the job file."),
        Field(
            "copy_code",
            BOOLEAN,
            "Run the job in a copy of its project, so that later edits do not reach it "
            "(docs/reference/edits.md#running-in-a-copy-of-the-code).",
        ),
        Field(
            "setup",
            Commands(),
            "Commands that bash runs before a node's first attempt. The ranks get the variables that the commands "
            "set, and the Python that they activate.",
        ),
        Field("env", ENV, "Variables for the ranks. The values stay text, even 3e-4, 010 and no."),
        Field(
            "secrets",
            ListOf(VARIABLE, "a list of variable names"),
            "The variables whose values zrun takes from your environment and never stores "
            "(docs/reference/security.md#secrets).",
        ),
        Field(
            "python",
            omitted_if_none(PATH),
            "The ranks' interpreter. A path that contains / is relative to `workdir`. The default is the Python that "
            "`setup` activates, or else the one that runs zrun. If pipx or `uv tool` has installed zrun, the Python "
            "on PATH takes the place of zrun's.",
        ),
        Field(
            "launcher",
            choice("auto", "torchrun", "exec", renamed={"warm": "auto"}),
            "How zrun starts the ranks. `auto` uses standbys for a restart. `torchrun` uses torchrun for "
            "every attempt. With `exec`, `run` is a program or a shell script, which zrun starts once per rank.",
        ),
        Field(
            "once_per_node",
            BOOLEAN,
            "`run` is a tool, a shell script or a launcher. zrun runs it once on each node, without torchrun's "
            "variables, and takes over its launches.",
        ),
        Field(
            "numa_binding",
            choice("off", "node", "socket", "exclusive", "core-complex"),
            "Bind each rank to the CPUs near its GPU, with torchrun's --numa-binding if your torch has that option. A "
            "job with this field gets no standbys.",
        ),
        Field(
            "seed",
            with_explicit_flag(number("a whole number, 0 or more"), 0),
            "The seed for Python, NumPy, torch and the order of the samples, which the ranks get as ZRUN_SEED. Python "
            "and NumPy get a different seed on each rank. Without this field, ZRUN_SEED is 0, and each new run gets "
            "[a seed of its own](changes.md#seeds). A Session then follows the script's own seed, if it sets one.",
            ("seed", "seed_explicit"),
        ),
        Field(
            "rng",
            with_explicit_flag(choice("derived", "stream"), "derived"),
            "With `stream`, zrun saves and restores the script's own random generators. With `derived`, zrun seeds "
            "them from the seed, the rank and the step. Without this field, a Session keeps the value of the state "
            "that it loads. A new run gets `stream` for a Session with `data`, and otherwise `derived`.",
            ("rng", "rng_explicit"),
        ),
        Field(
            "observe",
            BOOLEAN,
            "Only report faults. zrun then kills, restarts, seeds and saves nothing, whatever the other fields say "
            "(docs/reference/your-command.md#only-observing).",
        ),
        Field(
            "disable_hooks",
            HOOK_NAMES,
            "The layers, features or single hooks that zrun does not install in the ranks (docs/reference/hooks.md).",
        ),
        Field("standby", STANDBY, "The processes that wait to become the next attempt's ranks."),
        Field("resources", RESOURCES, "The requirements that zrun checks on each node before the job starts."),
        Field("placement", PLACEMENT, "The choice of nodes."),
        Field("image", omitted_if_none(TEXT), "The container image, on Kubernetes and on Slurm with pyxis."),
        Field("slurm", SLURM, "What the job requests from Slurm."),
        Field("watchdog", WATCHDOG, "The detection of hangs."),
        Field("restart", RESTART, "The restart policy."),
        Field("data", DATA, "The handling of batches and samples that make the job fail."),
        Field("checkpoint", CHECKPOINT, "Where and how often zrun saves, and what it keeps."),
        Field("preempt", PREEMPT, "The handling of a preemption."),
        Field(
            "notify",
            ListOf(NOTIFY, "a list of {on: [...], url_secret: NAME}"),
            "Notifications to send in Slack's webhook format (docs/reference/monitoring.md#notifications).",
        ),
        Field("logs", LOGS, "The capture of the ranks' output."),
        Field(
            "max_duration",
            or_word(duration(), "off"),
            "Stop the job this long after its first attempt began. A resume starts the time again.",
        ),
        Field("stop_grace", duration(above_zero=False), "The time that a stopping job has to save and exit."),
        Field("plan", PLAN, "The model, cluster and batch for `zrun plan`. These fields do not affect the training."),
        Field("labels", LABELS, "Free-form labels, by which `zrun ls` can filter jobs."),
    ),
)


def paths(block: Block = JOB, prefix: str = "") -> tuple[str, ...]:
    """The dotted names of all fields."""
    names: list[str] = []
    for field in block.fields:
        names.append(prefix + field.name)
        if isinstance(field.kind, Block):
            names += paths(field.kind, f"{prefix}{field.name}.")
    return tuple(names)
