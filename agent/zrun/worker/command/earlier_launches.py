"""Finds out whether a Lightning script's unfinished run must be resumed as a launch of several ranks.

When `zrun python train.py` reaches a Trainer with several devices, zrun has two ways to start the ranks:

1. The script's process stays rank 0, and adds the other ranks to its job (spawned/lightning.py). This is the usual way.
2. All ranks start again as a separate job, a *launch*. This is the fallback.

Only a launch can resume the run of a launch. So if there is such a run to resume, zrun must take the second way again.
"""

import json
from contextlib import suppress
from pathlib import Path

from zrun.core.ipc.command_folder import CommandContext
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.storage import reads


def may_resume_launch(context: CommandContext, arguments: list[str]) -> bool:
    """Whether this program's newest launch would be resumed. `arguments` start with a script, or `-m` and a module."""
    if "fresh" in context.options:
        return False

    program = arguments[: 2 if arguments[:1] == ["-m"] else 1]
    run_dir = _find_newest_launch(Path(context.runs), program)
    return run_dir is not None and would_resume(context, RunFolder(run_dir))


def would_resume(context: CommandContext, folder: RunFolder) -> bool:
    """Whether the state of this run lets the command continue it."""
    verdict: dict[str, object] = {}
    with suppress(OSError, ValueError):  # a run that was killed has no verdict
        verdict = json.loads(folder.verdict_file.read_text("utf-8"))
    state = verdict.get("state")
    # A run that has failed or was stopped resumes only with `--resume`, unless it has merely run out of time.
    if state in (JobState.FAILED, JobState.STOPPED) and not verdict.get("timed_out"):
        return "resume" in context.options
    return state != JobState.SUCCEEDED


def _find_newest_launch(runs_dir: Path, program: list[str]) -> Path | None:
    """Return the run directory of the newest launch that has started `program` as ranks."""
    launches = []
    # The run directory of a launch is recognized by its launch records.
    for run_dir in {record.parent for record in reads.glob(runs_dir, "*/launch-*.json")}:
        with suppress(OSError, ValueError, KeyError):  # the run is another user's, or is just being created
            file = RunFolder(run_dir).spec_json
            spec = json.loads(file.read_text("utf-8"))
            # With `once_per_node`, the program ran as one ordinary process, and not once per rank.
            if spec["run"][: len(program)] == program and not spec["once_per_node"]:
                launches.append((file.stat().st_mtime, run_dir))
    if not launches:
        return None

    _, newest_dir = max(launches)
    return newest_dir
