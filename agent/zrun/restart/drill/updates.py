"""Names the optimizers that update within one step, and digests their state for a drill's trace."""

from typing import Any

from zrun.core.ipc.injected_faults import OTHER_UPDATE
from zrun.restart.drill.weights import AllWeights, digest_parameters, digest_state
from zrun.watch.steps.optimizers import OptimizerSteps, is_capturing


class StepUpdates:
    """The updates of one step. Call `add` before each of them, and `digest_optimizers` once the step is complete."""

    def __init__(self) -> None:
        self._updated: dict[str, Any] = {}
        """The optimizers that have stepped within the current step, by the name of their state in the trace."""
        self._completing_updates = 0
        """How many of those optimizers can complete a step. In a GAN, zrun counts steps by only one of the two."""

    def add(self, optimizer: Any, steps: OptimizerSteps, weights: AllWeights) -> dict[str, str] | None:
        """Return the digest of an optimizer's state by its name, or None if this update is not to be recorded.

        The first update that may end the step adds the weights' digests.
        """
        # Before torch.distributed.checkpoint loads an optimizer's state, it creates that with a step at a rate of 0.
        only_creates_state = not (optimizer.state or any(group.get("lr", 1) for group in optimizer.param_groups))
        if is_capturing():
            return None  # no tensor can be read while a CUDA graph is being captured
        if only_creates_state:
            return None
        if any(optimizer is earlier for earlier in self._updated.values()):
            return None  # each optimizer is recorded once per step

        # An optimizer's name must be the same in every attempt, so it cannot be its position in the step. Take a GAN
        # that updates D and then G, where D's update completes the step. An attempt's first step is then [D], and
        # later ones are [G, D]. So optimizers like G are numbered separately from those like D.
        name = f"state of {type(optimizer).__name__}"
        state: dict[str, str] = {}
        if not steps.may_complete_step(optimizer):
            other_updates = len(self._updated) - self._completing_updates
            name += f" ({OTHER_UPDATE} {other_updates + 1})"
        elif self._completing_updates == 0:
            self._completing_updates = 1
            state = digest_parameters(weights.take().values())
        else:
            self._completing_updates += 1
            name += f" (update {self._completing_updates})"

        self._updated[name] = optimizer
        state[name] = digest_state(optimizer)
        return state

    def digest_optimizers(self) -> dict[str, str]:
        return {name: digest_state(optimizer) for name, optimizer in self._updated.items()}
