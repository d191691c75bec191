"""Records what a resume has done with the script's attributes, for `zrun describe`."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from zrun.core import env
from zrun.core.host.private_files import make_folder, write_text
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
        write_text(file.with_suffix(".tmp"), json.dumps(record))
        file.with_suffix(".tmp").replace(file)
