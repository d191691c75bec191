"""Compares the state that a script or framework has loaded from its checkpoint with the samples from that save.

At each save, zrun samples the weights and the optimizers. Those samples are the save's *reference*. A script may read
several checkpoints, so `Resume.candidates` has a reference for each, and the loaded weights must match one of them.

If zrun has caused the resume, weights that differ are repaired where possible, and otherwise end the job. Any other
difference is reported as a risk. What cannot be compared counts neither as equal nor as different.
"""

from collections.abc import Callable
from typing import NamedTuple

from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify import optimizer_state
from zrun.restart.verify.digests import DigestComparison
from zrun.restart.verify.references import Reference, References
from zrun.restart.verify.results import Agreed, FoundRisk, Risk, fail_resume, hint_for, report_all
from zrun.restart.verify.resume import Resume
from zrun.restart.verify.weights import Weights, describe
from zrun.watch.rank.context import RankContext


class Match(NamedTuple):
    """How the live weights compare with one save."""

    save: SaveId
    reference: Reference
    comparison: DigestComparison


class CheckpointCheck:
    """The steps of the check, in their order: `best_match`, `repair`, `report_weights` and `report_optimizers`."""

    def __init__(self, rank: RankContext, weights: Weights) -> None:
        self.preserve: Callable[[SaveId], str] | None = None
        """Keeps a save from being pruned, and returns a clause that says where it is, if any."""
        self.has_other_rates = False
        """The user has changed the learning rates on purpose."""
        self._rank = rank
        self._weights = weights
        self._repair_guard = Guard("the repair of resumed weights", rank.warn)

    def seems_loaded(self, resume: Resume) -> bool:
        """Return whether the weights seem to come from one of the saves. True if they cannot be compared."""
        comparisons = [self._weights.compare(reference) for reference in resume.candidates.values()]
        if not comparisons:
            return True
        if resume.after_warm_up:
            # The script has already taken steps, which may have made many tensors equal without a load. All must match.
            return any(not comparison.different for comparison in comparisons)
        # Before the first step, it is enough that half of the tensors match.
        return any(len(comparison.different) <= len(comparison.equal) for comparison in comparisons)

    def best_match(self, resume: Resume, *, comparable: bool) -> Match:
        """Return the save that fits the live weights best, or the first if the weights are not `comparable`."""
        matches = [
            Match(save, reference, self._weights.compare(reference) if comparable else DigestComparison())
            for save, reference in resume.candidates.items()
        ]
        # False sorts first: prefer a save without different tensors, and then one with at least one equal tensor.
        return min(matches, key=lambda match: (bool(match.comparison.different), not match.comparison.equal))

    def repair(self, resume: Resume, match: Match, references: References | None) -> Match:
        """Put the right weights in place if all ranks can do so alike. Return how they compare then."""
        save, reference, comparison = match
        if not resume.is_caused_by_zrun:
            return match  # a resume of the script's own must behave as without zrun
        if not resume.has_shared_references:
            return match  # only the ranks that see the references would repair their weights
        if not self._weights.can_repair(comparison.different):
            return match

        with self._repair_guard:
            if reference.changed and references is not None:
                # The weights changed between the save and the next step, as when a script saves an average and then
                # swaps the trained weights back in. zrun has stored the trained ones as a correction.
                self._weights.repair(references.read_correction(save))
            elif resume.reload is not None:
                # The framework has loaded the checkpoint only in part, so read it in another way.
                self._weights.repair(resume.reload(self._weights.model))

        repaired = self._weights.compare(reference)
        if not repaired.different and self._rank.rank == 0:
            cause = "was saved with other weights swapped in" if reference.changed else "was not loaded completely"
            self._rank.warn(f"{resume.source} {cause}. zrun restored {describe(comparison)}")
        return Match(save, reference, repaired)

    def report_weights(self, resume: Resume, match: Match) -> None:
        """Report how the weights compare, and end the job if they differ after a resume that zrun has started."""
        save, reference, comparison = match
        # A repair that has raised may have left some tensors wrong, so no difference is excused after it.
        has_repair_failed = self._repair_guard.disabled
        if comparison.equal and reference.rank != self._rank.rank and not has_repair_failed:
            # The reference is another rank's, and some tensors match, so this rank has loaded the checkpoint. The rest
            # may rightly differ: DDP does not synchronize parameters that were unfrozen after wrapping. So count them
            # as `missing`, which means that they could not be compared.
            comparison = DigestComparison(equal=comparison.equal, missing=[*comparison.missing, *comparison.different])
        if not comparison.different:
            # Confirm the weights only if all of them were compared.
            if comparison.equal and not comparison.missing:
                Agreed.WEIGHTS.report(self._rank)
            return

        self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
        what = f"after the resume from {resume.source}, {describe(comparison)} differ from the trained weights"
        hint = hint_for(Risk.WEIGHTS_DIFFER)
        if reference.changed.keys() & comparison.different.keys():
            hint = "The script changed them after the save. If it swaps in averaged weights, save the trained ones too."
        if resume.is_caused_by_zrun:
            fail_resume(self._rank, what, hint)
        if self.preserve is not None and (whereabouts := self.preserve(save)):
            what += f"; {whereabouts}"
        report_all(self._rank, [FoundRisk(Risk.WEIGHTS_DIFFER, what, hint)])

    def report_optimizers(self, reference: Reference) -> None:
        """Report whether the optimizers have the state and the learning rates that they had at the save."""
        if reference.optimizer is None:
            return

        # If no torch optimizer has been seen to step, an engine such as DeepSpeed may own one.
        stepped = list(self._weights.optimizers) or self._weights.engines()
        # A scheduler may step after the save. So the sampled rates are final only if training had continued by then.
        sample = {**reference.optimizer, "rates": []} if self.has_other_rates else reference.optimizer
        results = optimizer_state.compare_with_save(
            sample, stepped, is_own=self._weights.is_own(reference), has_final_rates=reference.continued
        )
        report_all(self._rank, results)
