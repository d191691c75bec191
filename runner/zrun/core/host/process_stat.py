"""Reads /proc for ranks and the shim, which cannot depend on psutil. See proc_pid_stat(5)."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

PROC: Final = Path("/proc")
TICKS_S: Final = os.sysconf("SC_CLK_TCK")


def read_proc(pid: int, name: str) -> bytes:
    """Return the content of /proc/PID/NAME, which is empty if the process is gone or another user's."""
    try:
        return (PROC / str(pid) / name).read_bytes()
    except OSError:
        return b""


def read_or_empty(file: Path) -> str:
    """Return the text of a file that this kernel or sandbox may not have."""
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


class ProcessStat(NamedTuple):
    """The fields of /proc/PID/stat that zrun uses."""

    pid: int
    state: str
    """The state of the main thread: R, S, D, T, Z and so on."""
    ppid: int
    started: int
    """Clock ticks since boot. Together with the pid, it identifies a process even if the pid is reused."""
    threads: int
    cpu_s: float
    reaped_cpu_s: float
    """CPU time of the children that the process has waited for."""
    exit_status: int
    """The wait status of a zombie, or of a process that is still exiting."""
    session: int

    @property
    def alive(self) -> bool:
        """Whether any thread is running. The main thread can be a zombie while others continue."""
        return self.state not in "ZX" or self.threads > 1


def read_stat(pid: int | str = "self", proc: Path = PROC) -> ProcessStat | None:
    """Read the status of a process, by default this one. Return None if it does not exist."""
    try:
        raw = (proc / str(pid) / "stat").read_bytes()
    except OSError:
        return None
    fields = raw.rpartition(b")")[2].split()  # the command name may contain any bytes, including ")"
    if len(fields) < 50:
        return None  # the process exited during the read
    return ProcessStat(
        pid=int(raw.partition(b" ")[0]),
        state=fields[0].decode("ascii", "replace"),
        ppid=int(fields[1]),
        started=int(fields[19]),
        threads=int(fields[17]),
        cpu_s=(int(fields[11]) + int(fields[12])) / TICKS_S,
        reaped_cpu_s=(int(fields[13]) + int(fields[14])) / TICKS_S,
        exit_status=int(fields[49]),
        session=int(fields[3]),
    )


def read_all_stats(proc: Path = PROC) -> Iterator[ProcessStat]:
    """Yield the status of every visible process, including zombies."""
    for entry in proc.iterdir():
        if entry.name.isdigit() and (stat := read_stat(entry.name, proc)):
            yield stat


def read_start_time(pid: int | str = "self") -> int:
    """Return `ProcessStat.started`, or 0 if the process or /proc does not exist."""
    stat = read_stat(pid)
    return stat.started if stat else 0
