"""Warns of new optimizer settings after the restore of a state that has no record of the old ones.

Such a state is an import, is from a release up to 0.10.0, or has ranks with different settings. For any other, see
restart/resume/optimizer_settings.py.

Say that a training began with lr=0.1, and its schedule has reached 0.03. The user changes the script to lr=0.2 and
resumes, which restores 0.03. That value would also differ from an unedited script's. So the original 0.1 is kept in a
file, and the script's value is compared with that.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.private_files import make_folder, read_plain, write_text
from zrun.core.release import stamp, without_stamp
from zrun.core.run_dir import RunFolder
from zrun.restart.resume import settings
from zrun.watch.rank.context import RankContext

_FILE: Final = "optimizer-settings.json"


def check(context: RankContext, built: Mapping[str, str], restored: Mapping[str, str] | None) -> None:
    """Record the settings of a new training, or compare those of a resumed one with the record.

    `built` has the settings as the script has made them, such as {"lr of group 0": "0.2"}. `restored` has those after
    the restore, and is None if there was nothing to restore.
    """
    if context.rank != 0 or not env.get(env.RUN_DIR):
        return
    record = RunFolder(Path(env.get(env.RUN_DIR))).resume_audit_dir / _FILE

    if restored is None:
        with suppress(OSError):
            make_folder(record.parent)
            write_text(record, json.dumps(stamp(built)))
        return

    try:
        original = without_stamp(json.loads(read_plain(record)))
    except (OSError, ValueError):  # the checkpoint comes from another run or an older release
        original = _before_schedule(restored)
    if changes := settings.differences(original, built):
        context.warn(f"new optimizer settings have no effect on a resumed training: {changes}")


def _before_schedule(restored: Mapping[str, str]) -> dict[str, str]:
    """Estimate the original settings from the restored ones.

    torch's schedulers keep the first learning rate, as in "initial_lr of group 0". If there is such a key, only those
    are returned, because a scheduler may have changed any other setting.
    """
    first_rates = {name: value for name, value in restored.items() if name.startswith("initial_lr ")}
    return first_rates or dict(restored)
