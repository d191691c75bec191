"""Records how the job's training began, and ends an automatic restart that is back there after reading a checkpoint.

Other weights or rates than the saved ones are no proof of harm: a script may resume from an average, or with a schedule
that is a step off. The weights or the rates of the job's first steps are, unless the whole training starts over. So is
a new optimizer, if it was zrun that has made the script resume. Each save's reference has the record, and an attempt
that resumes from the save takes it over.
"""

import math
import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from zrun.core.diagnosis.risks import OPTIMIZER_RESET, TRAINING_RESET
from zrun.restart.verify import digests, live_objects, optimizer_state
from zrun.restart.verify.digests import DigestComparison
from zrun.restart.verify.learning_rates import read_rates
from zrun.restart.verify.references import Beginning, Reference
from zrun.restart.verify.repeated_steps import HOST_TOLERANCE
from zrun.restart.verify.results import describe_resume_command, end_job
from zrun.restart.verify.weights import Weights, describe
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_COMPARED_STEPS: Final = (2, 3)
"""Counted from the start or the resume. A loaded optimizer brings back step 1's rate even without its scheduler."""
_EARLY_STEPS: Final = 25
_MAX_OPTIMIZERS: Final = 4
"""The weights of this many optimizers are sampled, if those first step so early, as a GAN's generator does."""
_FAR_FACTOR: Final = 1.5
_HINT: Final = "make the script restore {part}, and run {resume}. That also goes on without a change, with a warning"
_OPTIMIZER_HINT: Final = (
    "to go on with a new optimizer, run {resume}. For later faults, have the script save and load the optimizer's "
    "state_dict(), or accept that loss with --max-restarts"
)


class BeginningCheck:
    """Keeps `record` up to date, and compares a resume with it."""

    def __init__(self, rank: RankContext, weights: Weights) -> None:
        self.record = Beginning()
        self._rank = rank
        self._weights = weights
        self._training = training_of(rank)
        self._has_resumed = False
        self._samplings = 0
        self._first_optimizer: Callable[[], Any] | None = None
        """Only its rates are followed, so that two optimizers in turn do not look like a schedule."""
        self._earlier_rates: dict[int, list[float]] = {}
        """The earlier attempt's rates of the steps that are yet to be compared."""
        self._resumed_step = 0
        self._source = ""

    @property
    def is_undecided(self) -> bool:
        """Whether a coming step may still show that the schedule has begun again."""
        return self._training.step < max(self._earlier_rates, default=0)

    # The record

    def sample_weights(self) -> None:
        """Call before an optimizer's first update."""
        if self._has_resumed or self._training.step >= _EARLY_STEPS or self._samplings >= _MAX_OPTIMIZERS:
            return
        # A later optimizer adds its own tensors. The others have been trained by then.
        if self._samplings or self._training.step == 0:
            self._samplings += 1
            sampled = self._weights.take_digest()
            self.record = replace(self.record, weights=sampled | self.record.weights)

    def epoch_ended(self) -> None:
        if self._samplings and not self._has_resumed and not self.record.epoch_steps:
            self.record = replace(self.record, epoch_steps=self._training.step)

    def save_begun(self) -> None:
        if not self._has_resumed and not self.record.first_save_step:
            self.record = replace(self.record, first_save_step=self._training.step)

    def before_update(self, optimizer: Any) -> None:
        """Call before each update that completes a step."""
        if self._first_optimizer is None:
            self._first_optimizer = weakref.ref(optimizer)
        if optimizer is not self._first_optimizer() or not self.record.weights:
            return
        rate = max(read_rates(live_objects.real_optimizer(optimizer)), default=0.0)
        step = self._training.step + 1
        if not self._has_resumed and step == len(self.record.rates) + 1 <= _COMPARED_STEPS[-1]:
            self.record = replace(self.record, rates=[*self.record.rates, rate])
        if step in self._earlier_rates:
            self._compare_rate(step, rate)
        is_followed = not self._has_resumed or self.record.last_step_at_first_rate > 0
        if is_followed and self.record.rates[:1] == [rate]:
            self.record = replace(self.record, last_step_at_first_rate=step)
        if rate > self.record.highest_rate:
            self.record = replace(self.record, highest_rate=rate)

    # A resume

    def take_over(self, reference: Reference) -> None:
        """Continue the record of the save that the script has read. A reference of 0.10.0 has an empty one."""
        self._has_resumed = True
        self._first_optimizer = None  # it may have served only a warm-up
        self.record = reference.beginning

    def is_start_over(self, reference: Reference) -> bool:
        """Whether the weights, the optimizer and the rate are all as at the job's first step.

        The script has then read the save for something else, such as the best score so far.
        """
        if not self.record.rates:
            return False
        optimizers = [*self._weights.optimizers] or live_objects.optimizers()
        rates = [max(read_rates(live_objects.real_optimizer(optimizer)), default=0.0) for optimizer in optimizers]
        has_first_rate = any(math.isclose(rate, self.record.rates[0], rel_tol=HOST_TOLERANCE) for rate in rates)
        if not has_first_rate or any(map(optimizer_state.digest_of_history, optimizers)):
            return False
        comparison = self._weights.compare(replace(reference, saved=self.record.weights, changed={}, reliable=True))
        return bool(comparison.equal) and not comparison.different

    def compare_weights(self, source: str, reference: Reference, comparison: DigestComparison) -> None:
        """Act if the tensors that differ from the save mostly have their values from before the job's first step."""
        # Without an optimizer, another has taken over after the save. The script may have read the result of a finished
        # training, such as a fold, and now rightly begins the next with the same initial weights.
        if not comparison.different or reference.optimizer is None:
            return
        untrained = self._weights.find_with_values(comparison.different, set(self.record.weights.values()))
        # An average in 16 bits may never have moved in a few small tensors, such as a normalization's scales.
        sizes = {key: digests.count_elements(reference.saved[key]) for key in comparison.different}
        if 2 * sum(sizes[key] for key in untrained) <= sum(sizes.values()):
            return

        others = [key for key in comparison.different if key not in untrained]
        tensors = describe(replace(comparison, different=untrained, missing=[*comparison.missing, *others]))
        what = f"the restart read {source}, but {tensors} were as before the job's first step"
        self._stop(what, "the trained weights")

    def compare_optimizers(self, source: str, reference: Reference) -> None:
        """Act if an optimizer is new again. Call if zrun has filled in the resume option, and the weights are back."""
        # The state in another rank's reference may be that of another shard.
        if reference.optimizer is None or reference.rank != self._rank.rank:
            return
        if not optimizer_state.is_reset(reference.optimizer, list(self._weights.optimizers)):
            return
        if self._rank.is_fatal(OPTIMIZER_RESET):
            what = f"the restart loaded the weights in {source} without the optimizer's state"
            end_job(self._rank, OPTIMIZER_RESET, what, _OPTIMIZER_HINT.format(resume=describe_resume_command()))
        self._training.protection_reporter.note_stop(OPTIMIZER_RESET, "the script does not restore its optimizer")

    def expect_rates(self, source: str, step: int, earlier_rates: dict[int, list[list[float]]]) -> None:
        """Compare the steps after a resume from `step`. `earlier_rates` has the updates of the attempt that saved."""
        steps = [step + offset for offset in _COMPARED_STEPS]
        if len(self.record.rates) < _COMPARED_STEPS[-1] or not all(earlier_rates.get(number) for number in steps):
            return
        if self._had_first_rates_lately(step):
            return

        earlier = {number: [max(rates, default=0.0) for rates in earlier_rates[number]] for number in steps}
        # A rate that has not fallen yet may only have been warmed up, and it does no harm to repeat that.
        if min(earlier[steps[0]]) < self.record.highest_rate:
            self._earlier_rates = earlier
            self._resumed_step = step
            self._source = source

    def _had_first_rates_lately(self, step: int) -> bool:
        """Whether a schedule that is only an epoch off would also bring the first rates back after `step`."""
        record = self.record
        # A loader may report its end a step early.
        is_after_first_epoch = record.epoch_steps > 0 and 0 <= step - record.epoch_steps <= 1
        begins_flat = len({record.rates[offset - 1] for offset in _COMPARED_STEPS}) == 1
        if is_after_first_epoch or not begins_flat:
            return is_after_first_epoch
        if record.last_step_at_first_rate < _COMPARED_STEPS[-1]:
            return True  # nothing says how long the flat rate has lasted
        return step - record.last_step_at_first_rate < (record.epoch_steps or record.first_save_step)

    def _compare_rate(self, step: int, rate: float) -> None:
        earlier = self._earlier_rates.pop(step)
        first_rate = self.record.rates[step - self._resumed_step - 1]
        is_far = all(max(rate, other) > _FAR_FACTOR * min(rate, other) for other in earlier)
        if not is_far or not math.isclose(rate, first_rate, rel_tol=HOST_TOLERANCE):
            self._earlier_rates = {}
        elif not self._earlier_rates:
            what = (
                f"the restart read {self._source}, but its schedule began again: step {step} had the learning rate "
                f"{rate:.4g}, like the job's step {step - self._resumed_step}, instead of {earlier[0]:.4g}"
            )
            self._stop(what, "its schedule")

    def _stop(self, what: str, part: str) -> None:
        """End an automatic restart. After any other resume, say that the next one would be ended."""
        if self._rank.is_fatal(TRAINING_RESET):
            end_job(self._rank, TRAINING_RESET, what, _HINT.format(part=part, resume=describe_resume_command()))
        self._training.protection_reporter.note_stop(TRAINING_RESET, f"the script does not restore {part}")
