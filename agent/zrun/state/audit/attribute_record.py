"""Records what a resume has done with the script's attributes, for `zrun describe`."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from zrun.core import env
from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.watch.rank.context import current_rank


def write(restored: Sequence[str], not_restored: Mapping[str, str], unseen: Mapping[str, str]) -> None:
    """Replace the record. It has paths and reasons, but no values, which may be secret."""
    if not env.get(env.RUN_DIR):
        return
    file = RunFolder(Path(env.get(env.RUN_DIR))).attributes_report_file
    record = {"attempt": current_rank().attempt, "restored": restored, "not_restored": not_restored, "unseen": unseen}
    with suppress(OSError):  # a full disk is reported by whatever needs it more
        make_folder(file.parent)
        atomic_files.write_bytes(file, json.dumps(stamp(record)).encode(), durable=False)
