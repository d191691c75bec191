"""Runs the planner's programs that need torch in subprocesses, and reads their results."""

import json
import re
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import UsageError, ZrunError
from zrun.core.host.ports import free_port
from zrun.core.host.syscalls import kill_group

HERE: Final = Path(__file__).parent
TIMEOUT_S: Final = 900.0
_SHOWN_LINES: Final = 8
_TORCHRUN_REPORT: Final = re.compile(r"[WE]\d{4} .*torch/distributed/elastic/multiprocessing/")
"""The start of torchrun's report of a failed rank."""


def run(
    command: Sequence[str], workdir: str, env: Mapping[str, str], what: str, hint: str, within_s: float = TIMEOUT_S
) -> Any:
    """Run `command` with an output path appended, and return the JSON that it writes there.

    Raises UsageError, with the end of the program's output, if it fails or writes no result. Raises ZrunError if it
    does not finish in `within_s` seconds. In both errors, `what` names the program, and `hint` is the advice.
    """
    with tempfile.TemporaryDirectory(prefix="zrun-plan-") as folder:
        result_file = Path(folder, "out.json")
        log_file = Path(folder, "output")
        with log_file.open("wb") as file:
            child = subprocess.Popen(
                [*command, str(result_file)],
                cwd=workdir,
                env=dict(env),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

        try:
            code = child.wait(within_s)
        except subprocess.TimeoutExpired:
            raise ZrunError(f"{what} did not finish within {within_s / 60:.0f} minutes", hint) from None
        finally:
            kill_group(child.pid)
            child.wait()

        if code or not result_file.exists():
            lines = _output_tail(log_file.read_text(errors="replace"))
            # A script without `if __name__ == "__main__"` may exit while it is being imported.
            ending = f"failed (exit code {code})" if code else "ended early, with exit code 0"
            raise UsageError("\n".join([f"{what} {ending}:", *(f"    {line}" for line in lines)]), hint)
        return json.loads(result_file.read_text())


def _output_tail(output: str) -> list[str]:
    """Return the last lines of a program's output, excluding torchrun's lengthy failure report."""
    lines = output.rstrip().splitlines()
    report_start = next((index for index, line in enumerate(lines) if _TORCHRUN_REPORT.match(line)), 0)
    if report_start:  # 0 if there is no report, or nothing before it to show instead
        lines = lines[:report_start]
    return lines[-_SHOWN_LINES:]


def run_ranks(
    python: str, ranks: int, program: Sequence[str], workdir: str, env: Mapping[str, str], what: str, hint: str
) -> Any:
    """Like `run`, for a script or -m module that torchrun starts as local ranks on a free port."""
    launcher = [python, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}", f"--master-port={free_port()}"]
    return run([*launcher, *program], workdir, {**env, **_RANK_ENV}, what, hint)


_RANK_ENV: Final = {"PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}
"""Keeps the program's directory off sys.path and limits threads, since the ranks share the cores."""
