"""Runs Slurm's commands, and reads what scontrol says about a job.

squeue is not used, because variables such as SQUEUE_PARTITION hide jobs from it, even those asked for by id.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from zrun.core import env

if TYPE_CHECKING:
    from subprocess import CompletedProcess

TIMEOUT_S: Final = 60.0
FORGOTTEN: Final = "Invalid job id"
"""Slurm's error for a job that it has purged, and the JobState that `describe` gives such a job."""
ENDED: Final = frozenset(
    {"BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED", "TIMEOUT"}
    | {FORGOTTEN}
)


class UnaskedError(Exception):
    """A query has no answer yet, and may not be asked now. `ask` gets the answer."""

    def __init__(self, ask: Callable[[], object]) -> None:
        super().__init__()
        self.ask = ask


class Answers:
    """Lets a launch that holds a lock use Slurm's answers without waiting for them.

    While it is `in_use`, each query is asked once. While it `refuses_new`, a new one raises UnaskedError instead.
    """

    def __init__(self) -> None:
        self.refuses_new = False
        self._by_command: dict[tuple[str, ...], CompletedProcess[str]] = {}

    @contextmanager
    def in_use(self) -> Iterator["Answers"]:
        token = _ANSWERS.set(self)
        try:
            yield self
        finally:
            _ANSWERS.reset(token)

    def get(self, command: tuple[str, ...], timeout_s: float) -> "CompletedProcess[str]":
        def ask() -> None:
            self._by_command[command] = run(*command, timeout_s=timeout_s)

        if command not in self._by_command:
            if self.refuses_new:
                raise UnaskedError(ask)
            ask()
        return self._by_command[command]


_ANSWERS: Final[ContextVar[Answers | None]] = ContextVar("answers", default=None)


def _query(*command: str, timeout_s: float) -> "CompletedProcess[str]":
    return (_ANSWERS.get() or Answers()).get(command, timeout_s)


def run(
    *command: str, text: str | None = None, timeout_s: float = TIMEOUT_S, workdir: str | None = None
) -> "CompletedProcess[str]":
    """Run a command with `text` as its input. If it cannot be started or times out, the result has exit code 127."""
    import subprocess  # imported lazily, because every command imports this package

    # This makes scontrol print Unix times. Other commands do not get it, since sbatch would pass it on to the job.
    variables = env.snapshot() | ({"SLURM_TIME_FORMAT": "%s"} if command[0] == "scontrol" else {})
    # With a variable such as SCANCEL_PARTITION, scancel would pass over the job in silence.
    if command[0] == "scancel":
        variables = {name: value for name, value in variables.items() if not name.startswith("SCANCEL_")}

    try:
        return subprocess.run(
            command,
            input=text,
            capture_output=True,
            errors="replace",
            timeout=timeout_s,
            cwd=workdir,
            env=variables,
            check=False,
        )
    except OSError as error:
        why = "was not found on this machine" if isinstance(error, FileNotFoundError) else f"cannot be run: {error}"
    except subprocess.TimeoutExpired:
        why = "does not answer"
    return subprocess.CompletedProcess(command, 127, "", f"{command[0]} {why}")


def is_installed() -> bool:
    import shutil

    return shutil.which("scontrol") is not None


def enclosing_job() -> str:
    """Return the id of this process's job: "12", or "12_3" in an array, where SLURM_JOB_ID may mean the whole array."""
    array = env.get("SLURM_ARRAY_JOB_ID")
    return f"{array}_{env.get('SLURM_ARRAY_TASK_ID')}" if array else env.get("SLURM_JOB_ID")


def cluster_name(timeout_s: float) -> str:
    config = _query("scontrol", "show", "config", timeout_s=timeout_s).stdout
    name = re.search(r"^ClusterName\s*=\s*(\S+)", config, re.MULTILINE)
    return name[1] if name else ""


def describe(job: str, cluster: str = "", timeout_s: float = TIMEOUT_S) -> dict[str, str]:
    """Return the fields of a job ("12") or array task ("12_3"), such as {"JobState": "RUNNING", "Restarts": "0"}.

    The result is empty if Slurm does not answer.
    """
    cluster_option = [f"--clusters={cluster}"] if cluster else []
    process = _query("scontrol", *cluster_option, "--oneliner", "show", "job", job, timeout_s=timeout_s)
    if FORGOTTEN in process.stderr or f"Job {job} not found" in (process.stdout + process.stderr).splitlines():
        return {"JobState": FORGOTTEN}

    # One task of an array has the array's own id. For that id, scontrol prints a line for every task.
    beginning = "JobId=" if "_" in job else f"JobId={job} "
    line = next((line for line in process.stdout.splitlines() if line.startswith(beginning)), "")
    # Reversing makes a field's first occurrence win. A later one is only text in the job's comment.
    facts = dict(reversed(re.findall(r"(\w+)=(\S*)", line)))
    if log := re.search(r" StdOut=(.*?)\s*(?: \w+=|$)", line):  # a path may have spaces
        facts["StdOut"] = log[1]
    return facts


def origin_of(facts: Mapping[str, str]) -> str:
    """Return the id of the login session that has submitted a job. Unlike SubmitTime, it survives a requeue."""
    # scontrol prints this as AllocNode:Sid=HOST:SESSION.
    return facts.get("Sid", "").rpartition(":")[2]


def cancel(job: str, cluster: str = "") -> str:
    """Cancel a job. Return an error message, or "" on success."""
    cluster_option = [f"--clusters={cluster}"] if cluster else []
    process = run("scancel", *cluster_option, job)
    if not process.returncode or FORGOTTEN in process.stderr:
        return ""
    return process.stderr.strip() or f"scancel exited with {process.returncode}"
