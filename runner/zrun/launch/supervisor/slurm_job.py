"""The enclosing Slurm job, as its SLURM_* variables and scontrol describe it.

The functions identify the job, prepare srun for the agents, tell why a SIGTERM came and how much time is left, and end
or requeue the job. `facts` are the fields of `scontrol show job`, which `describe` returns. They are empty if Slurm
does not answer. A *step* here is Slurm's: the tasks of one call of srun.
"""

import math
import os
import re
import signal
import time
from dataclasses import dataclass
from typing import Final

from zrun.client.slurm_commands import ENDED, describe, run
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.spec.field_types.units import duration_s
from zrun.spec.syntax.problem import Wrong

URGENT_S: Final = 3.0
"""The timeout for a query that delays a save."""
_PER_TASK: Final = re.compile(
    r"(SLURM|SRUN)_(NTASKS(_PER_\w+)?|NPROCS|(CPUS|GPUS|TRES)_PER_TASK|(GPU|TRES)_BIND|DISTRIBUTION|EXACT)"
)
"""The variables from which srun would take the batch script's task layout."""


@dataclass(frozen=True, slots=True)
class SlurmJob:
    """Identifies a Slurm job. In a job array, each `array_task` has its own run."""

    id: str
    requeue_count: int = 0
    array_task: str = ""

    def to_text(self) -> str:
        """Return the text `ID REQUEUE_COUNT [ARRAY_TASK]`, which `read` parses."""
        return f"{self.id} {self.requeue_count} {self.array_task}".rstrip()

    def name_in(self, facts: dict[str, str]) -> str:
        """Return the job's name for scontrol, given its fields. In a job array, the id may mean the whole array."""
        return f"{facts['ArrayJobId']}_{self.array_task}" if "ArrayJobId" in facts else self.id

    def requeued_since(self, earlier: "SlurmJob") -> bool:
        """Whether this is a later requeue of the same job."""
        return self.id == earlier.id and self.requeue_count > earlier.requeue_count


def from_env() -> SlurmJob | None:
    if not (job := env.get("SLURM_JOB_ID")):
        return None
    requeue_count = env.get("SLURM_RESTART_COUNT", "0")
    return SlurmJob(job, int(requeue_count) if requeue_count.isdigit() else 0, env.get("SLURM_ARRAY_TASK_ID"))


def read(text: str) -> SlurmJob | None:
    """Parse a serialized SlurmJob; None for empty text."""
    words = text.split()
    if not words:
        return None
    requeue_count = int(words[1]) if len(words) > 1 and words[1].isdigit() else 0
    return SlurmJob(words[0], requeue_count, words[2] if len(words) > 2 else "")


def other_nodes() -> list[str]:
    """Return the addresses that Slurm uses for the allocation's other nodes."""
    here = env.get("SLURMD_NODENAME")
    output = run("scontrol", "--oneliner", "show", "node", env.get("SLURM_JOB_NODELIST")).stdout
    nodes = [dict(re.findall(r"(\w+)=(\S*)", line)) for line in output.splitlines()]
    return [node.get("NodeAddr") or node["NodeName"] for node in nodes if node.get("NodeName", here) != here]


def node_count() -> int:
    """The size of the allocation, or 0 outside one."""
    count = env.get("SLURM_JOB_NUM_NODES")
    return int(count) if count.isdigit() else 0


def prepare_srun() -> None:
    """Make srun default to one task per node, with our environment and all the job's CPUs and GPUs on that node.

    srun reads the batch script's task layout from the environment. With one task per GPU, as is usual, it would start
    several agents per node or give the agent a single GPU.
    """
    if gpus := gpus_from_tasks():  # a step that requests no GPUs inherits --gpus-per-task from slurmctld
        env.put("SLURM_GPUS_PER_NODE", gpus)
    for name in filter(_PER_TASK.fullmatch, env.snapshot()):
        env.drop(name)
    env.put("SLURM_NTASKS_PER_NODE", "1")
    env.put("SLURM_EXPORT_ENV", "ALL")
    # With a site's OOMKillStep, one rank's OOM kill would end all agents. Before Slurm 24.11, srun refuses the option
    # --oom-kill-step, but ignores this variable: https://github.com/SchedMD/slurm/blob/master/src/srun/opt.c
    env.put("SLURM_OOM_KILL_STEP", "0")
    env.put("SLURM_OVERLAP", "1")  # we may be in a step ourselves, such as `srun --pty bash`


def gpus_from_tasks() -> str:
    """Return the GPUs per node if they were requested per task. Raises UsageError if the nodes' counts differ."""
    # The first variable looks like `2` or `a100:2`, and the second like `cpu=4,gres/gpu=2`.
    per_task = re.search(r"(\d+)$", env.get("SLURM_GPUS_PER_TASK")) or re.search(
        r"gpu[^,]*[:=](\d+)", env.get("SLURM_TRES_PER_TASK")
    )
    if per_task is None:
        return ""

    layout = env.get("SLURM_TASKS_PER_NODE", "1")  # `8(x2),4` means two nodes with 8 tasks, and one with 4
    if "," in layout:
        raise UsageError(
            f"with --gpus-per-task and uneven tasks per node ({layout}), srun cannot give each agent its node's GPUs",
            "add --ntasks-per-node, or request --gpus-per-node instead",
        )
    return env.get("SLURM_GPUS_ON_NODE") or str(int(per_task[1]) * int(layout.partition("(")[0]))


def request_for_term() -> str:
    """Return "stop" if SIGTERM came from scancel, otherwise "preempt", after which the next launch resumes the run.

    Slurm also sends SIGTERM for preemption, requeuing, a failed node and the time limit. It shows all as COMPLETING.
    """
    job = from_env()
    facts = describe(job.id, timeout_s=URGENT_S) if job else {}
    cancelled = (
        job is not None
        and facts.get("JobState") in {"COMPLETING", "CANCELLED"}
        and facts.get("PreemptTime", "None") == "None"
        and facts.get("Reason") not in {"TimeLimit", "NodeDown", "DeadLine"}
        and facts.get("Restarts") == str(job.requeue_count)  # a requeue would have raised the count
    )
    return "stop" if cancelled else "preempt"


def seconds_until_kill() -> float | None:
    """After a signal, return the time until Slurm sends SIGKILL, or None if Slurm names no end.

    That is the time which the job has left, plus the cluster's `KillWait` between SIGTERM and SIGKILL.
    """
    began = time.monotonic()
    job = from_env()
    if job is None:
        return None

    facts = describe(job.id, timeout_s=URGENT_S)
    left_s = 0.0 if facts.get("JobState") == "COMPLETING" else _seconds_to_limit(facts)
    if left_s is None or not 0 <= left_s < math.inf:  # OverTimeLimit lets a job run past its limit
        return None

    config = run("scontrol", "show", "config", timeout_s=URGENT_S).stdout
    kill_wait = re.search(r"^KillWait\s*=\s*(\d+)", config, re.MULTILINE)
    if kill_wait is None:
        return None
    return max(0.0, left_s + int(kill_wait[1]) - (time.monotonic() - began))


def seconds_left() -> float | None:
    """Return the time until the enclosing job's limit, which may be infinite, or None if Slurm does not say."""
    return _seconds_to_limit(describe(env.get("SLURM_JOB_ID"), timeout_s=URGENT_S))


def seconds_used() -> float | None:
    """Return the age of the enclosing allocation, or None if Slurm does not say."""
    try:
        return duration_s(describe(env.get("SLURM_JOB_ID"))["RunTime"])
    except (KeyError, Wrong):
        return None


def _seconds_to_limit(facts: dict[str, str]) -> float | None:
    if facts.get("PreemptTime", "None") != "None" and facts.get("EndTime", "").isdecimal():
        # A preempted job gets the partition's GraceTime, which changes its EndTime but not its TimeLimit.
        return max(0.0, int(facts["EndTime"]) - time.time())
    if facts.get("TimeLimit") == "UNLIMITED":
        return math.inf
    try:  # unlike EndTime, these do not depend on this node's clock
        return duration_s(facts["TimeLimit"]) - duration_s(facts["RunTime"])
    except (KeyError, Wrong):
        return None


def seconds_to_initial_limit() -> float:
    """Return the time until the limit that held at this step's start, without asking scontrol.

    Slurm sets the variable since 23.02. Without it, the time is infinite.
    """
    end = env.get("SLURM_JOB_END_TIME")
    return int(end) - time.time() if end.isdecimal() else math.inf


def has_ended(job: SlurmJob) -> bool:
    """Whether Slurm confirms that no process of the job is left."""
    return describe(job.id).get("JobState") in ENDED


def is_running(job: SlurmJob) -> bool | None:
    """Whether the job still has its allocation, or None if Slurm does not say."""
    facts = describe(job.id)
    if facts.get("JobState") in {"RUNNING", "SUSPENDED"}:
        return facts.get("Restarts") == str(job.requeue_count)  # after a requeue, the same id has another allocation
    return False if facts.get("JobState") in {*ENDED, "PENDING"} else None


def step() -> str:
    """Return JOB.STEP if srun started this command as a task, which Slurm will not start again. Else return ""."""
    job = from_env()
    number = env.get("SLURM_STEP_ID")
    return f"{job.id}.{number}" if job and number and not _is_interactive() else ""


def _is_interactive() -> bool:
    """Whether this runs in `srun --pty`. Jobs submitted from there inherit its variable, but not its terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return bool(env.get("SLURM_PTY_PORT"))


def terminate_other_tasks(tasks: str) -> None:
    """Send SIGTERM to the other tasks of this step, if the step's number of tasks is `tasks`.

    A step of another size may also hold other jobs, and is left alone.
    """
    if step() and env.get("SLURM_STEP_NUM_TASKS") == tasks:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # scancel signals this task too
        run("scancel", "--signal=TERM", step())


def requeue_without(job: SlurmJob, node: str) -> str:
    """Requeue the enclosing job and exclude a node from it. Return an error message, or "" on success."""
    facts = describe(job.id)
    name = job.name_in(facts)
    # scontrol prints "(null)" for an empty list. A job with `--nodelist` may require the very node to be excluded.
    if facts.get("ReqNodeList") != "(null)":
        return "the job requires specific nodes" if facts else "slurmctld does not answer"

    excluded = f"{facts.get('ExcNodeList', '(null)')},{node}".removeprefix("(null),")
    # Only a pending job can be updated, so the requeue comes first. This process must survive its SIGTERM.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    for command in (("requeue", name), ("update", f"JobId={name}", f"ExcNodeList={excluded}")):
        if (scontrol := run("scontrol", *command)).returncode:
            return scontrol.stderr.strip() or f"scontrol {command[0]} failed"
    return ""
