"""Converts and deletes the raw output, events and stacks that finished attempts have left in their spool directory."""

import contextlib
import shutil
from collections.abc import Callable
from dataclasses import replace

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.collector import AttemptLogs, cap_per_rank, unread_attempts
from zrun.agent.monitor import flight_recorder
from zrun.core.strings.redact import Redactor
from zrun.spec.job import JobSpec


def drain_leftover_output(
    here: AttemptPaths, newest: int | None, spec: JobSpec, warn: Callable[[str], None], redactor: Callable[[], Redactor]
) -> None:
    """Turn raw output that an earlier agent has left into logs, for the attempts before `newest`."""
    # Spools may be in the run directory (`local=None`) or on the node's disk. If both are one place, visit it once.
    for place in dict.fromkeys((replace(here, local=None), here)):
        for number, ranks in unread_attempts(place.spool_dir.parent, before=newest):
            paths = replace(place, attempt=number)
            logs = AttemptLogs(paths, ranks, cap_per_rank(spec.logs.max_size_bytes, len(ranks)), warn, redactor)
            logs.remove_drained()
            logs.close()
            remove_raw_files(paths, ranks, redactor())


def remove_raw_files(paths: AttemptPaths, ranks: list[int], redactor: Redactor) -> None:
    """Delete a finished attempt's raw event and stack files, and redact torchrun's log."""
    try:
        for rank in ranks:
            for ending in ("notes", "stacks", "flight", "profile", "trace"):
                (paths.spool_dir / f"rank-{rank}.{ending}").unlink(missing_ok=True)
        for admission in paths.spool_dir.glob("admitted*"):
            admission.unlink(missing_ok=True)
        redactor.file(paths.torchrun_log)
        with contextlib.suppress(OSError):  # keep any dumps that torch wrote on its own
            flight_recorder.torch_dump_dir(paths.torchrun_dir).rmdir()
        shutil.rmtree(paths.torchrun_dir / "torchrun", ignore_errors=True)  # its error files are already reported
    except OSError:
        pass  # full or failing disk: the files remain, readable only by their owner
