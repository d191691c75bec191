"""Runs Slurm's commands, and reads what scontrol says about a job.

squeue is not used, because variables such as SQUEUE_PARTITION hide jobs from it, even those asked for by id.
"""

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from subprocess import CompletedProcess

TIMEOUT_S: Final = 60.0
FORGOTTEN: Final = "Invalid job id"
"""Slurm's error for a job that it has purged, and the JobState that `describe` gives such a job."""
ENDED: Final = frozenset(
    {"BOOT_FAIL", "CANCELLED", "COMPLETED", "DEADLINE", "FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PREEMPTED", "TIMEOUT"}
    | {FORGOTTEN}
)


def run(*command: str, text: str | None = None, timeout_s: float = TIMEOUT_S) -> "CompletedProcess[str]":
    """Run a command with `text` as its input. One that is missing or does not answer fails like any other."""
    import subprocess  # imported lazily, because every command imports this package

    try:
        return subprocess.run(
            command, input=text, capture_output=True, errors="replace", timeout=timeout_s, check=False
        )
    except OSError as error:
        why = "was not found on this machine" if isinstance(error, FileNotFoundError) else f"cannot be run: {error}"
    except subprocess.TimeoutExpired:
        why = "does not answer"
    return subprocess.CompletedProcess(command, 127, "", f"{command[0]} {why}")


def describe(job: str, cluster: str = "", timeout_s: float = TIMEOUT_S) -> dict[str, str]:
    """Return the job's fields, or none if Slurm does not answer."""
    where = [f"--clusters={cluster}"] if cluster else []
    done = run("scontrol", *where, "--oneliner", "show", "job", job, timeout_s=timeout_s)
    if FORGOTTEN in done.stderr:
        return {"JobState": FORGOTTEN}
    # The id of one array task also lists the other tasks. A later duplicate of a field is text from a comment.
    line = next((line for line in done.stdout.splitlines() if line.startswith(f"JobId={job} ")), "")
    return dict(reversed(re.findall(r"(\w+)=(\S*)", line)))
