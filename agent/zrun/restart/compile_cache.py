"""Carries torch.compile's caches to spare nodes and requeued jobs, through the run directory.

The caches themselves stay on the local disk, because their many small files and locks are slow on shared storage. Each
rank of the first node saves torch's portable bundle, which ranks with the same local rank load before they compile.
torch looks entries up by graph, version and device, so an outdated one is never used.
"""

import hashlib
import os
import threading
from copy import copy
from pathlib import Path
from typing import Any

import torch

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.host.atomic_files import write_bytes
from zrun.core.host.private_files import make_folder
from zrun.core.host.trust import open_own
from zrun.core.storage import reads
from zrun.watch.rank.context import RankContext

_DIGEST_BYTES = hashlib.sha256().digest_size
_ENTRIES_ATTRIBUTE = "_new_cache_artifacts"
"""The attribute of torch's CacheArtifactManager with the entries that it has recorded for the next bundle."""


def install(patches: Patches, rank: RankContext) -> None:
    """Wrap Inductor's entry point. Nothing is shared without a run directory, or by torch 2.6, which cannot."""
    run_dir = env.get(env.RUN_DIR)
    local_rank = env.get("LOCAL_RANK", "0")
    if not run_dir or not hasattr(torch.compiler, "save_cache_artifacts"):
        return
    guard = patches.guard
    name = f"torch-{torch.__version__}-{torch.backends.cpu.get_cpu_capability()}-{local_rank}.bin"
    bundle = Bundle(_locate(name), guard)
    patches.observe("compile_fx", lambda *_, **__: bundle.before_compile())
    save_if_changed = guard.wrap(bundle.save_if_changed)

    def choose_saver() -> None:
        rank.remove_poller(save_if_changed)
        # Only on the first node is a rank's number equal to its local rank.
        if str(rank.rank) == local_rank:
            rank.step_pollers.append(save_if_changed)

    choose_saver()
    rank.join_listeners += [choose_saver, lambda: bundle.move_to(_locate(name))]


def _locate(name: str) -> Path:
    return Path(env.get(env.RUN_DIR), "compile-cache", name)


class Bundle:
    """Loads the bundle before the first compilation, and saves it in the background soon after each one.

    The file has a SHA-256 digest, and then torch's bytes.
    """

    def __init__(self, path: Path, guard: Guard) -> None:
        self._path = path
        self._guard = guard
        self._loaded = False
        self._countdown = 0
        """How many steps or phases must still end before the next save, or 0 if none is due."""
        self._stored_bytes = 0

    def move_to(self, path: Path) -> None:
        self._path = path

    def before_compile(self) -> None:
        self._countdown = 3  # the backward pass is compiled later, possibly after a phase has ended
        if self._loaded:
            return
        self._loaded = True

        if not reads.exists(self._path):
            return
        # torch unpickles the entries, so `open_own` must refuse a file of another user.
        with os.fdopen(open_own(self._path), "rb") as file:
            digest = file.read(_DIGEST_BYTES)
            if not reads.exists(_loaded_marker(digest)):  # the local cache does not have these entries yet
                data = file.read()
                if hashlib.sha256(data).digest() != digest:
                    return  # the file is damaged, so this rank recompiles, and the next save replaces it
                torch.compiler.load_cache_artifacts(data)
                _loaded_marker(digest).touch()
        self._stored_bytes = self._path.stat().st_size - _DIGEST_BYTES

    def save_if_changed(self, at_boundary: bool) -> None:
        """Count down at each boundary, the end of a step or phase, and save at 0. Nothing is being compiled there."""
        if not at_boundary or not self._countdown:
            return
        self._countdown -= 1
        serialized = None if self._countdown else _serialize()
        if serialized is None:
            return

        data, _ = serialized
        # Never replace a larger bundle: a new attempt may not have compiled every graph yet.
        if len(data) > self._stored_bytes:
            self._stored_bytes = len(data)
            threading.Thread(target=self._guard.wrap(self._write), args=(data,), name="zrun-compile-cache").start()

    def _write(self, data: bytes) -> None:
        digest = hashlib.sha256(data).digest()
        make_folder(self._path.parent)
        write_bytes(self._path, digest + data)
        _loaded_marker(digest).touch()


def _serialize() -> tuple[bytes, Any] | None:
    """Return torch's bundle and its description, or None. This works on a copy of the recorded entries.

    After a second plain `save_cache_artifacts`, by zrun or by the script, torch would load only the newest entries.
    """
    from torch.compiler._cache import CacheArtifactManager

    recorded = copy(getattr(CacheArtifactManager, _ENTRIES_ATTRIBUTE, None))
    if recorded is None:
        return None
    with CacheArtifactManager.with_fresh_cache():
        setattr(CacheArtifactManager, _ENTRIES_ATTRIBUTE, recorded)
        return torch.compiler.save_cache_artifacts()


def _loaded_marker(digest: bytes) -> Path:
    """Return the path of a file that exists if the local cache already has this bundle's entries."""
    from torch._inductor.runtime.cache_dir_utils import cache_dir

    return Path(cache_dir(), f"zrun-{digest.hex()}")
