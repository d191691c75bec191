"""Finds the changed files that a program beside the job has written, so that nobody has edited them."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host import procfs
from zrun.core.storage import reads
from zrun.formats.inputs import record

HOSTNAME_FILE: Final = Path("/etc/hostname")
"""A container runtime writes it once for each pod, before the first container begins."""


def is_of_init_container(file: str, read_at: float) -> bool:
    """Whether this pod is newer than the job's reading, and the file has changed in it before this container began."""
    with suppress(OSError):
        return read_at < HOSTNAME_FILE.stat().st_mtime <= Path(file).stat().st_ctime < _find_container_start()
    return False


def _find_container_start() -> float:
    return procfs.unix_start(procfs.read_start_time(1))


def list_written_by_siblings(run_dir: Path, since: float) -> set[str]:
    """Return the files that other runs of the same script write, if they have added to their records `since` then."""
    written: set[str] = set()
    with suppress(OSError):
        script = _find_script(record.read_all(run_dir, for_launch=True))
        for other in reads.list_folder(run_dir.parent):
            with suppress(OSError):  # such as another user's run
                statuses = (reads.find_status(folder / record.NAME) for folder in record.list_folders(other))
                if other != run_dir and any(status and status.st_mtime > since for status in statuses):
                    entries = record.read_all(other, for_launch=True)
                    if script and _find_script(entries) == script:
                        written |= record.list_written(entries)
    return written


def _find_script(entries: list[record.Entry]) -> str:
    files = (entry["file"] for entry in entries if entry["event"] == record.READ)
    return next((file for file in files if file.endswith(".py")), "")
