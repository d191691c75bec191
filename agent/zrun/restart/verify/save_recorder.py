"""Records what a resume from a checkpoint of the script or its framework has to bring back.

That record, the *reference*, has a *digest* (a few sampled values of each weight) and a sample of the optimizers.

A script may swap in averaged weights, save them, and swap the trained ones back. So a reference is written twice: at
the save, and again when training continues, with the weights that have changed in between. If the job fails before the
second write, a resume compares its weights only if the reference is `reliable`, which means that no swap was suspected.
"""

import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from zrun.core.ipc.heartbeat import Phase
from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify import digests, optimizer_state
from zrun.restart.verify.beginning import BeginningCheck
from zrun.restart.verify.digests import Digest
from zrun.restart.verify.references import Reference, References
from zrun.restart.verify.weights import Weights
from zrun.watch.rank.context import RankContext

_FREE_S: Final = 2.0
_MAX_SHARE: Final = 0.01
"""A script may save in every step. Digests pause while their cost exceeds `_FREE_S` plus this share of CPU time."""


class UnfinishedSave(NamedTuple):
    """A save after which training has not continued yet."""

    save: SaveId
    reference: Reference


class ReferenceRecorder:
    """Writes one rank's references: `record` at each file of a save, and `complete` before the next update."""

    def __init__(self, rank: RankContext, weights: Weights, beginning: BeginningCheck) -> None:
        self.open_save: UnfinishedSave | None = None
        self._rank = rank
        self._weights = weights
        self._beginning = beginning
        self._changes_weights = False
        """The script has been seen to change its weights between a save and the next step."""
        self._had_state = False
        """The optimizers had a state at the newest save."""
        self._resets_optimizer = False
        """After its previous save, the script went on with a new or emptied optimizer. It may do so after each."""
        self._spent_s = 0.0

    def record(self, references: References, save: SaveId, kept: Iterable[SaveId]) -> bool:
        """Record the weights as a file of `save` is written, and return whether this has begun a new reference.

        If it has, the references of all other saves are deleted, except those in `kept`.
        """
        # A save that is skipped for its cost gets no reference, so a resume from it has no weights to compare with.
        is_too_costly = self._spent_s > _FREE_S + _MAX_SHARE * time.process_time()
        # Under DDP, all ranks have the same weights, so rank 0's reference is enough.
        if is_too_costly or self._weights.is_copy_of_rank_zero():
            return False

        digest = self._digest()
        if self.open_save is not None and self.open_save.save == save:
            # This is a further file of the same save. If the weights have changed since the first file, the files hold
            # different weights, and it is unknown which of them a resume will load.
            reference = self.open_save.reference
            if reference.reliable and digests.compare(reference.saved, digest).different:
                reference.reliable = False
                references.write(save, reference)
            return False
        if not digest:  # zrun knows no trained weights yet
            return False

        self._beginning.save_begun()
        self.open_save = UnfinishedSave(save, self._new_reference(digest))
        references.write(*self.open_save)
        references.keep_only({save, *kept})
        return True

    def complete(self, references: References, save: SaveId, reference: Reference) -> None:
        """Complete the record of a save with what training continues from."""
        digest = self._digest()
        changed = {name: digest[name] for name in digests.compare(reference.saved, digest).different}
        self._changes_weights |= bool(changed)
        optimizer = self._sample_optimizers()
        self._resets_optimizer = optimizer is not None and not optimizer["state"] and self._had_state
        reference = replace(reference, beginning=self._beginning.record)  # the epoch may have ended since the save
        references.write(save, replace(reference, changed=changed, reliable=True, optimizer=optimizer, continued=True))

        # If weights have changed, the checkpoint lacks those that training continues from. Store them in full, so that
        # a resume can copy them into its model. That needs the parameters' names, which a plain loop does not provide.
        # Rank 0 writes for all, so it must have the whole tensors (`can_repair`), and not shards as under DeepSpeed.
        if changed and reference.named and self._rank.rank == 0 and self._weights.can_repair(changed):
            previous_phase = self._rank.phase()
            self._rank.enter_phase(Phase.SAVE)
            try:
                # Store all trained tensors, because the digest only samples them, and may have missed a change.
                references.write_correction(save, self._weights.trained_parameters())
            finally:
                self._rank.enter_phase(*previous_phase)

    def complete_with_new_optimizer(self, references: References, save: SaveId, reference: Reference) -> None:
        """Another optimizer takes over after the save, so a resume need not restore the old one's state."""
        self._resets_optimizer = True
        references.write(save, replace(reference, optimizer=None))

    def _new_reference(self, digest: Digest) -> Reference:
        optimizer = self._sample_optimizers()
        self._had_state = optimizer is not None and bool(optimizer["state"])
        # A schedule-free optimizer swaps in averaged weights in its eval().
        swaps_weights = any(hasattr(optimizer, "eval") for optimizer in self._weights.optimizers)
        return Reference(
            self._rank.rank,
            self._rank.world_size,
            named=self._weights.model is not None,
            saved=digest,
            reliable=not (self._changes_weights or swaps_weights),
            optimizer=None if self._resets_optimizer else optimizer,
            beginning=self._beginning.record,
        )

    def _digest(self) -> Digest:
        began = time.thread_time()
        digest = self._weights.take_digest()
        self._spent_s += time.thread_time() - began
        return digest

    def _sample_optimizers(self) -> optimizer_state.Sample | None:
        """Sample the optimizers that are in use now. A resume need not restore one from an earlier stage."""
        began = time.thread_time()
        current = self._weights.optimizers_in_use()
        sample = optimizer_state.take(current) if current else None
        self._spent_s += time.thread_time() - began
        return sample
