"""Installs the hooks that explain an error in a loader's worker, which has not inherited them from its rank.

This runs in the worker, as worker_starts.py has arranged. Each worker of each epoch imports it, so keep it light.
"""

import sys
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.watch.errors import failed_requests, sample_hooks, worker_deaths
from zrun.watch.process import shm_tracking
from zrun.watch.process.import_hooks import when_imported

WORKER_FEATURES: Final = ("failing-sample", "failed-requests", "shared-memory")


def install(disabled: Collection[str], stacks_file: str | None) -> None:
    """Install the WORKER_FEATURES in a new interpreter.

    Args:
        disabled: The features and hooks that are off in the rank.
        stacks_file: Where to write the stack at a crash, or None.

    """

    def install_sample_hooks(hooks: Patches) -> None:
        sample_hooks.install(hooks)
        worker_deaths.hook_crashes(hooks, lambda: Path(stacks_file) if stacks_file else None)

    patches.configure(disabled, lambda text: print(f"zrun: warning: {text}", file=sys.stderr, flush=True))
    _install_on_import("failing-sample", install_sample_hooks)
    _install_on_import("shared-memory", shm_tracking.install)
    _install_on_import("failed-requests", failed_requests.install)


def install_after_fork() -> None:
    """Add what a forked worker lacks: fsspec imports aiohttp at its first request, which the rank may never make."""
    if FEATURES["failed-requests"].modules[0] not in sys.modules:
        _install_on_import("failed-requests", failed_requests.install)


def _install_on_import(name: str, attach: Callable[[Patches], None]) -> None:
    def acquire(module: ModuleType) -> None:
        if hooks := patches.acquire(name, module):
            attach(hooks)

    guard = Guard.with_error_handler(partial(patches.switch_off_after, name))
    when_imported(FEATURES[name].modules[0], guard.wrap(acquire))
