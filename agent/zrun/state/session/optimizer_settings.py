"""Warns if a resumed script has built its optimizers with new settings, which the restore has overwritten."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.private_files import make_folder, read_plain, write_text
from zrun.core.run_dir import RunFolder
from zrun.restart.resume import settings
from zrun.watch.rank.context import RankContext

_FILE: Final = "optimizer-settings.json"


def check(context: RankContext, built: Mapping[str, str], restored: Mapping[str, str] | None) -> None:
    """Compare the settings from before the restore with those that the training began with.

    The `restored` ones would not do, because a schedule changes them. They are None if the training begins now.
    """
    if context.rank != 0 or not env.get(env.RUN_DIR):
        return
    record = RunFolder(Path(env.get(env.RUN_DIR))).audit / _FILE

    if restored is None:
        with suppress(OSError):
            make_folder(record.parent)
            write_text(record, json.dumps(built))
        return

    try:
        original = json.loads(read_plain(record))
    except (OSError, ValueError):  # the checkpoint comes from another run or an older release
        original = _before_schedule(restored)
    if changes := settings.differences(original, built):
        context.warn(f"new optimizer settings have no effect on a resumed training: {changes}")


def _before_schedule(restored: Mapping[str, str]) -> dict[str, str]:
    """torch's schedulers keep the first learning rate beside the current one."""
    first_rates = {name: value for name, value in restored.items() if name.startswith("initial_lr ")}
    return first_rates or dict(restored)
