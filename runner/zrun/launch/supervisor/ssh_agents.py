"""Starts and restarts one agent per host over ssh.

Run as `python -m zrun.launch.supervisor.ssh_agents RUN_DIR HOST...`. Each agent's stdin is its ssh connection. When
that closes, the agent keeps running while it can reach the coordinator and then exits, so cleanup never depends on a
broken connection.
"""

import contextlib
import signal
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.client.lookup import read_address, read_token
from zrun.core.errors import Exit
from zrun.core.run_dir import RunFolder
from zrun.formats.logs.process_log import BestEffortLogger, log_line
from zrun.launch.supervisor import crash_loop
from zrun.launch.supervisor.restart import RestartTracker
from zrun.launch.supervisor.ssh import build_remote_command, build_ssh_command

POLL_S: Final = 0.1
PAUSE_S: Final = (0.5, 30.0)
"""The shortest and the longest pause before a restart."""
LIVED_S: Final = 30.0
"""If an agent has lived this long, its restart gets the shortest pause again."""
FINAL_CODES: Final = frozenset({Exit.DONE, Exit.WRONG_USE})
"""Exit codes that a restart would only repeat: dismissed, or an incompatible zrun."""
REFUSED_S: Final = 300.0
"""Retry delay when the coordinator rejects an agent because the one from a broken connection is still running."""


@dataclass(slots=True)
class Host:
    """A host and the ssh process that runs its agent."""

    name: str
    process: "subprocess.Popen[bytes] | None" = None
    started_at: float = 0.0
    """The monotonic time of the last start."""
    next_start_at: float = 0.0
    """The monotonic time of the next start."""
    is_finished: bool = False
    """The agent is not started again."""
    restart_tracker: RestartTracker = field(default_factory=lambda: RestartTracker(*PAUSE_S, exits_since_reset=1))
    """Counts crashes, and doubles the pause with each early exit. `exits_since_reset=1` makes the first one count."""

    def begin(self, address: str, token: str, now: float) -> None:
        """Start the agent over ssh. The token goes through stdin, so that no command line shows it."""
        agent = build_remote_command("agent", "--join", address, "--token-file", "-", "--node", self.name)
        self.process = subprocess.Popen(build_ssh_command(self.name, agent), stdin=subprocess.PIPE)
        self.started_at = now
        with contextlib.suppress(OSError):  # an immediate exit is noticed at the next poll
            assert self.process.stdin is not None
            self.process.stdin.write(token.encode() + b"\n")
            self.process.stdin.flush()
        log("agent starts", self.name)

    def check_for_exit(self, now: float) -> None:
        """If ssh has exited, schedule a restart or mark the host as finished."""
        code = self.process.poll() if self.process is not None else None
        if self.process is None or code is None:
            return

        self.process = None
        lived_s = now - self.started_at
        backoff_s = self.restart_tracker.record_exit(code, lived_s, reset_backoff=lived_s > LIVED_S)
        self.is_finished = code in FINAL_CODES or self.restart_tracker.is_at_crash_limit
        pause_s = REFUSED_S if code == Exit.NOT_ALLOWED else backoff_s
        self.next_start_at = now + pause_s
        log(f"ssh ended with {code}" + ("" if self.is_finished else f", retrying in {pause_s:g} s"), self.name)

    def hang_up(self) -> None:
        if self.process is not None and self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.close()


def supervise(folder: RunFolder, hosts: list[Host]) -> int:
    """Supervise the agents until all have finished. SIGTERM or SIGINT closes all connections."""
    stop_signals: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda received, _frame: stop_signals.append(received))

    while not all(host.is_finished for host in hosts):
        now = time.monotonic()
        # There is no address until the coordinator has published one.
        address = None if stop_signals else read_address(folder)
        for host in hosts:
            host.check_for_exit(now)
            if stop_signals:
                host.hang_up()
                host.is_finished |= host.process is None  # an ssh that still runs is waited for
            elif address and host.process is None and not host.is_finished and now >= host.next_start_at:
                host.begin(address, read_token(folder), now)
        time.sleep(POLL_S)
    return crash_loop.GAVE_UP if all(host.restart_tracker.is_at_crash_limit for host in hosts) else Exit.DONE


def log(text: str, host: str) -> None:
    BestEffortLogger(sys.stderr).info(log_line("ssh", "info", text, {"node": host}))


if __name__ == "__main__":
    sys.exit(supervise(RunFolder(Path(sys.argv[1])), [Host(name) for name in sys.argv[2:]]))
