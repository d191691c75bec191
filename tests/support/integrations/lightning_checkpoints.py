"""Checkpoints in Lightning's format, and the choice among them."""

import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.integrations.lightning.callback import Fit


def goes_on_from(root: Path, wanted: str | None, dirpath: str | None = None) -> str | None:
    """What Lightning is told to load."""

    def nothing(*_: Any) -> None: ...

    def load(path: str | None) -> str | None:
        return path

    loop = SimpleNamespace(setup_data=nothing, on_run_start=nothing, epoch_loop=SimpleNamespace(on_run_start=nothing))
    trainer = SimpleNamespace(
        save_checkpoint=nothing,
        _checkpoint_connector=SimpleNamespace(resume_start=load),
        fit_loop=loop,
        is_global_zero=True,
        default_root_dir=str(root),
        global_step=7,
        max_steps=9,
        checkpoint_callbacks=[SimpleNamespace(dirpath=dirpath)] if dirpath else [],
    )
    Fit(trainer, 1, Patches(FEATURES["lightning-callback"]))
    found: str | None = trainer._checkpoint_connector.resume_start(wanted)
    return found


def checkpoint(path: Path) -> Path:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("data.pkl", b"x")
    return path
