"""Has the ranks agree on which state of the loop to load, and on whether it came back exactly.

The loop is a script's plain training loop, whose variables zrun has saved together with its models and optimizers.

To *refuse* a resume is to end the attempt, so that the next one leaves the resume to the script. The `Tracker` follows
the script's own checkpoints.
"""

from collections.abc import Mapping
from typing import Any, NoReturn

from zrun.capture import refusal
from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import choice, exits
from zrun.capture.saving.components import LoopComponents
from zrun.capture.saving.plan import LoopPlan
from zrun.capture.saving.repeated_steps import LoopSteps
from zrun.core.diagnosis.error_codes import NOT_RESTORABLE
from zrun.core.errors import CheckpointError
from zrun.formats.step_records import Part
from zrun.restart.inputs.edits import edits_of
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.verification import verifier_of
from zrun.state.components.progress import Progress
from zrun.state.resume.state_sequence import StateSequence
from zrun.state.tensors.reader import FrozenMissingError
from zrun.watch.rank.context import RankContext


class LoopResume:
    """One resume of the loop that `planned` describes. Its methods are in the order of their calls."""

    def __init__(self, rank: RankContext, tracker: Tracker, planned: LoopPlan) -> None:
        self.plan = planned
        self.values: Mapping[str, Any] = {}
        """The "training" id, "attempt", "step" and "position" of the chosen state."""
        self.restored: Progress | None = None
        self.repeated_steps: LoopSteps | None = None
        """Compares the first steps after the resume with the earlier attempt. It is None at other times."""
        self._rank = rank
        self._tracker = tracker
        self._has_checkpoint = False
        """Whether the script has a checkpoint of its own, so that a refused resume would not begin at step 1."""

    @property
    def _sequence(self) -> StateSequence:
        """The job's snapshots and checkpoints. Its `saver` loads them, and `open()` gives the ranks' collectives."""
        return self._rank.part(StateSequence)

    def choose_state(self) -> bool:
        """Return whether there is a state to resume from. If not, the script runs on without one. Collective."""
        try:
            self.plan.check_ranks(self._rank.world_size)
        except RefusalError as changed:
            self.refuse(changed)

        ranks = self._sequence.open()
        # The newest state counts only if it bears the id of this plan's training.
        newest = self._sequence.newest
        newest_values = newest.run_state if newest is not None else {}
        state = newest_values if newest_values.get("training") == self.plan.training else None

        # Rank 0 decides for all. It has an objection if zrun has no state, or the script's checkpoint is much newer.
        decision = choice.weigh_own_checkpoint(self._tracker, state) if self._rank.rank == 0 else None
        objection, needs_restart = ranks.broadcast_from_rank_zero(decision)
        if objection is None:
            self._has_checkpoint = ranks.on_any_rank(self._rank.rank == 0 and choice.has_own_checkpoint(self._tracker))
            if not self._has_checkpoint:  # otherwise the script may resume by itself
                edits_of(self._rank).check_before_resume()
            self.values = newest_values
            return True

        # The objection is not `lasting`: it concerns only the existing states, so zrun may save this loop again.
        declined = RefusalError(objection, lasting=False)
        # If the script must start again to be given its own checkpoint, the attempt ends here.
        if needs_restart:
            self.refuse(declined)
        # Otherwise the script runs on, and later attempts learn of the objection from this record.
        refusal.record(declined)
        if self._rank.rank == 0:
            self._rank.say(f"the loop does not resume from zrun's state, because {objection}")
        return False

    def load(self, components: LoopComponents) -> None:
        """Load the chosen state into the script's models and optimizers. Collective."""
        saver = self._sequence.saver
        try:
            # The arguments are the values that the state must have, the total of steps (unknown here), the parallel
            # strategy, and the data-parallel rank.
            restored = saver.restore({"training": self.plan.training}, None, components.strategy, self._rank.rank)
        except CheckpointError as error:
            # A state that does not fit the script is refused. Other errors, such as missing frozen weights, pass on.
            if error.code in NOT_RESTORABLE and not isinstance(error, FrozenMissingError):
                raise RefusalError(f"the models or optimizers are not as they were saved ({error})") from None
            raise
        # The chosen state may be damaged, so that the saver has loaded an older one or none. An older one is of no use
        # in this attempt, whose loop skips to the chosen state's position.
        if restored is None or restored.run_state["step"] != self.values["step"]:
            raise CheckpointError(
                f"zrun's state of step {self.values['step']} turned out to be unusable",
                hint="the next attempt resumes from the one before it",
            )
        self.restored = restored
        # The tracker now puts back those of the script's saves that the set-up has removed.
        self._tracker.resumed_elsewhere()

    def agree_on_exactness(self, differences: Mapping[Part, str]) -> bool:
        """Return whether the resume is exact on all ranks. If it is not, refuse it or report a risk. Collective.

        `differences` has a sentence for each part, such as Part.WEIGHTS, that is not as before on this rank.
        """
        # This gathers pairs of (differences, the lowest rank that has them), in the order of those ranks.
        gathered = self._sequence.open().gather_distinct(differences)
        # They are merged in reverse, so that the lowest rank's reason for each part remains.
        reasons = {Part(part): reason for of_rank, _ in reversed(gathered) for part, reason in of_rank.items()}
        if not reasons:
            return True
        try:
            risk = choice.weigh_differences(reasons, has_checkpoint=self._has_checkpoint)
        except RefusalError as declined:
            self.refuse(declined)
        risk.report(self._rank)
        return False

    def compare_next_steps(self, components: LoopComponents) -> None:
        """Have the rank's verifier measure the next steps, and collect their differences in `repeated_steps`."""
        on_device = any(not parameter.is_cpu for parameter in components.parameters().values())
        self.repeated_steps = LoopSteps(self._rank, self.values["step"], self.values["attempt"], on_device=on_device)
        verifier_of(self._rank).repeated_steps_check = self.repeated_steps

    def check_repeated_step(self, repeats: LoopSteps, step: int) -> None:
        """Act on the comparison of a repeated step with the earlier attempt.

        This is collective, because if one rank draws other random numbers than before, the weights of all change.
        """
        if not self.agree_on_exactness(repeats.differences):
            # The difference has been reported, so all comparing ends.
            self.repeated_steps = None
            verifier_of(self._rank).repeated_steps_check = None
        elif step >= repeats.last_step:
            # The ranks have nothing more to settle. The verifier keeps its reference, to compare later steps.
            self.repeated_steps = None
            if repeats.matching_step_count and self._rank.rank == 0:
                steps = (
                    "1 repeated step"
                    if repeats.matching_step_count == 1
                    else f"{repeats.matching_step_count} repeated steps"
                )
                self._rank.say(f"the loop's variables and {steps} agree with the earlier attempt")

    def refuse(self, declined: RefusalError) -> NoReturn:
        exits.refuse_resume(self._rank, declined)
