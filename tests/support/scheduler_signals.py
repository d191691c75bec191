"""Signals a job as Slurm does: every one of its processes gets the signal, and not only its command."""

import contextlib
import os
import signal


def signal_all(job, number=signal.SIGTERM, *, youngest_first=True):
    """`job` is a Job of tests/e2e. By default, the loaders' workers get the signal before their ranks and zrun."""
    for pid in sorted(job.processes(), reverse=youngest_first):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
