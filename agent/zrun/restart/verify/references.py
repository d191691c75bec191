"""Stores a *reference* for each save and rank: a small file with samples of the state, by which a resume is verified.

A script may change its weights between a save and the next step, as it does when it saves while averaged weights are
swapped in. Training continued from the changed weights, so those are the reference.

The changed tensors may also be stored whole, as a *correction* with which a resume can repair its weights.
"""

import json
import shutil
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder
from zrun.core.release import stamp
from zrun.core.storage import reads
from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify.digests import Digest
from zrun.restart.verify.optimizer_state import Sample

_FOLDER: Final = "weights"
_KEPT_CORRECTIONS: Final = 2
_FREE_SPACE_FACTOR: Final = 8
"""A correction needs this many times its size free, to leave room for the next checkpoint with its optimizer state."""


@dataclass(frozen=True)
class Beginning:
    """How the job's training began, as far as that is known; see beginning.py."""

    weights: Digest = field(default_factory=dict)
    """The digest of the weights before their first update."""
    rates: list[float] = field(default_factory=list)
    """The learning rates of the first steps. Of several groups, the highest rate counts."""
    highest_rate: float = 0.0
    """The highest of any step so far."""
    epoch_steps: int = 0
    """The steps that were complete when a loader first reached its end, or 0."""
    first_save_step: int = 0
    """The step of the first save, or 0. Without a loader, it stands for the length of an epoch."""
    last_step_at_first_rate: int = 0
    """The latest step that has had the rate of step 1. It is 0 in a record of 0.11.0."""


@dataclass
class Reference:
    """Samples of one rank's state at one save. It is stored as JSON, and readers ignore unknown keys.

    It is written twice: at the save, and again when training continues after it. A Digest has one entry per tensor.
    """

    rank: int
    world_size: int
    named: bool
    """Whether the digests' keys are the model's names for its tensors, and not positions in the optimizers."""
    saved: Digest
    """The digest of the weights at the save."""
    changed: Digest = field(default_factory=dict)
    """The entries that were different when training continued."""
    reliable: bool = True
    """False if the right weights are unknown, as before the second write in a script that swaps weights for a save."""
    optimizer: Sample | None = None
    continued: bool = False
    """Whether this is the second write. `optimizer` then has the learning rates that a scheduler set after the save."""
    beginning: Beginning = field(default_factory=Beginning)


def _known_fields(kind: type, stored: Mapping[str, Any]) -> dict[str, Any]:
    return {member.name: stored[member.name] for member in fields(kind) if member.name in stored}


class References:
    """Writes the references of one process, and reads those of all ranks."""

    def __init__(self, node_dir: Path, rank: int) -> None:
        self._node_dir = node_dir
        self._rank = rank
        self._written: set[SaveId] = set()
        self._corrections: list[Path] = []

    def move_to(self, node_dir: Path, rank: int) -> None:
        self._node_dir = node_dir
        self._rank = rank

    def _path(self, save: SaveId, suffix: str) -> Path:
        return self._node_dir / _FOLDER / f"{save.attempt}-{save.step}-{self._rank}{suffix}"

    def _find(self, save: SaveId, rank: object, suffix: str) -> Path | None:
        """Return a file of the save from any node's folder. `rank` is a number, or "*" for any rank."""
        return min(
            reads.glob(self._node_dir.parent, f"node-*/{_FOLDER}/{save.attempt}-{save.step}-{rank}{suffix}"),
            default=None,
        )

    def write(self, save: SaveId, reference: Reference) -> None:
        path = self._path(save, ".json")
        make_folder(path.parent)
        atomic_files.write_bytes(path, json.dumps(stamp(asdict(reference))).encode(), durable=False)
        self._written.add(save)

    def read(self, save: SaveId) -> Reference | None:
        """Return this rank's reference, or else another rank's, since a script may save on only one of its ranks."""
        path = self._find(save, self._rank, ".json") or self._find(save, 0, ".json") or self._find(save, "*", ".json")
        if path is None:
            return None
        try:
            stored = json.loads(path.read_bytes())
        except ValueError:  # the node crashed before the data reached its disk
            return None
        if not stored:
            return None

        known = _known_fields(Reference, stored)
        known["beginning"] = Beginning(**_known_fields(Beginning, stored.get("beginning", {})))
        return Reference(**known)

    def keep_only(self, saves: Collection[SaveId]) -> None:
        """Delete the references that this process has written for any other saves."""
        for save in self._written.difference(saves):
            self._path(save, ".json").unlink(missing_ok=True)
            self._written.discard(save)

    def write_correction(self, save: SaveId, tensors: Mapping[str, Any]) -> None:
        """Store the tensors that the script has changed between the save and the next step, if there is room."""
        import torch

        self.drop_corrections(keep=_KEPT_CORRECTIONS - 1)
        path = self._path(save, ".pt")
        temporary = self._path(save, ".tmp")
        if shutil.disk_usage(path.parent).free < _FREE_SPACE_FACTOR * sum(tensor.nbytes for tensor in tensors.values()):
            return  # a resume can then still detect the difference, but cannot repair it
        try:
            torch.save({name: tensor.detach() for name, tensor in tensors.items()}, temporary)
            self._corrections.append(temporary.replace(path))
        finally:
            temporary.unlink(missing_ok=True)

    def read_correction(self, save: SaveId) -> dict[str, Any]:
        import torch

        path = self._find(save, 0, ".pt")  # only rank 0 writes corrections
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True) if path else {}

    def drop_corrections(self, keep: int = 0) -> None:
        while len(self._corrections) > keep:
            self._corrections.pop(0).unlink(missing_ok=True)
