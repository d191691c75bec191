"""The report with which a node finished an attempt, stored in the run directory in case it is never delivered."""

import os
from pathlib import Path

import msgspec

from zrun.core.host.atomic_files import write_bytes
from zrun.core.host.private_files import open_plain
from zrun.core.run_dir import RunFolder
from zrun.core.strings.text import escape_surrogates, limit_integers
from zrun.wire.report import Doing, JobReport


def write_final_report(folder: RunFolder, node: str, boot: str, report: JobReport) -> None:
    """Store the report, with the `boot` id of the agent that has made it. Raises OSError."""
    plain = limit_integers(escape_surrogates(msgspec.to_builtins(report, builtin_types=(bytes,))))
    write_bytes(_path(folder, node, report.attempt), msgspec.msgpack.encode((boot, plain)))


def read_final_report(folder: RunFolder, node: str, boot: str, attempt: int) -> JobReport | None:
    """Return None unless this incarnation of the node's agent is known to have finished the attempt."""
    try:
        with os.fdopen(open_plain(_path(folder, node, attempt)), "rb") as file:
            writer, report = msgspec.msgpack.decode(file.read(), type=tuple[str, JobReport])
    except (OSError, ValueError, msgspec.DecodeError):
        return None
    return report if (writer, report.attempt, report.doing) == (boot, attempt, Doing.FINISHED) else None


def _path(folder: RunFolder, node: str, attempt: int) -> Path:
    return folder.node_attempt(node, attempt) / "finished.msgpack"
