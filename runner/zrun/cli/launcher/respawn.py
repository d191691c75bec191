"""`zrun agent --respawn`: restarts an agent that has no other supervisor, such as under srun.

Forwards signals. Exits when the agent's exit code is final or the agent is in a crash loop.
"""

import signal
import subprocess
import time
from pathlib import Path
from types import FrameType
from typing import Final

from zrun.cli.output import console
from zrun.core.errors import Exit
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import batch_host, crash_loop, slurm_job
from zrun.launch.supervisor.restart import RestartTracker

FORWARDED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
FINAL_CODES: Final = frozenset({Exit.DONE, Exit.WRONG_USE, Exit.UNREACHABLE, Exit.NOT_ALLOWED})
"""Exit codes that a restart would only repeat: dismissed, misconfigured, unable to connect or rejected."""
FINAL_CODES_IN_SLURM: Final = FINAL_CODES - {Exit.UNREACHABLE}
"""Under Slurm, retry during network outages, because Slurm kills remaining processes when the job ends."""
PAUSE_S: Final = (0.2, 10.0)
"""The shortest and the longest pause before a restart."""
LIVED_S: Final = 30.0
"""After an agent has lived this long, the next pause is the shortest again."""


def respawn(argv: list[str], run_dir: Path | None = None) -> int:
    """Run and restart `argv`. Return its last exit code, or `crash_loop.GAVE_UP`.

    `run_dir` is given if a scheduler has started the agent for that run.
    """
    # If a Slurm job of several nodes loses its *batch host*, the node with the batch script and the coordinator, the
    # other nodes would idle until the time limit. So each watches for that loss, and then requeues the job.
    job = slurm_job.from_env()
    folder = RunFolder(run_dir) if run_dir is not None and slurm_job.node_count() > 1 else None
    if job is not None and folder is not None:
        batch_host.watch(folder, job)

    final_codes = FINAL_CODES_IN_SLURM if job else FINAL_CODES
    running: list[subprocess.Popen[bytes]] = []  # the current agent, or nothing during a pause
    stopping = False

    def forward(number: int, _frame: FrameType | None) -> None:
        nonlocal stopping
        stopping |= number in (signal.SIGTERM, signal.SIGINT)
        for process in running:
            process.send_signal(number)
        # A SIGTERM may mean that Slurm has killed the batch script.
        if number == signal.SIGTERM and job is not None and folder is not None:
            batch_host.look_now(folder, job)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)

    # The pause doubles with each short-lived agent. With `exits_since_reset=1`, that applies to the first one too.
    restarts = RestartTracker(*PAUSE_S, exits_since_reset=1)
    while True:
        began = time.monotonic()
        with subprocess.Popen(argv) as process:
            running[:] = [process]
            if stopping:  # the signal came while there was no agent to forward it to
                process.terminate()
            code = process.wait()
        running.clear()
        if stopping or code in final_codes:
            # Popen gives -N for a death by signal N, which a shell reports as 128 + N.
            return code if code >= 0 else 128 - code

        lived_s = time.monotonic() - began
        pause_s = restarts.record_exit(code, lived_s, reset_backoff=lived_s > LIVED_S)
        if restarts.is_at_crash_limit:
            crashes = restarts.consecutive_crashes
            console.say(f"  the agent crashed {crashes} times in a row, last with code {code}; it is not restarted")
            return crash_loop.GAVE_UP
        time.sleep(pause_s)
