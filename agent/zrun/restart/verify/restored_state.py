"""Checks that the script does not undo zrun's own restore, as a callback that initializes the weights would.

zrun reads its state under checksums, so the state is right just after the restore, and is sampled then.
"""

import weakref
from typing import Any

from zrun.core.ipc.events import RankEventKind
from zrun.restart.verify import digests, live_objects, optimizer_state
from zrun.restart.verify.results import Agreed, fail_resume, report_all
from zrun.restart.verify.weights import Tensors, describe
from zrun.watch.rank.context import RankContext


class RestoredState:
    """Samples of the weights and optimizers of a TrainState, which is not kept alive."""

    def __init__(self, rank: RankContext, state: Any) -> None:
        self._rank = rank
        self._optimizer_sample = optimizer_state.take(state.optimizers.values())
        self._state = weakref.ref(state)
        self._digest = digests.take(_weights_of(state))

    def sample_optimizers(self) -> None:
        """Take their sample again, because zrun itself has changed them."""
        if (state := self._state()) is not None:
            self._optimizer_sample = optimizer_state.take(state.optimizers.values())

    def check(self, *, after_hooks: bool) -> None:
        """Compare the state with the samples.

        `after_hooks` says that the callbacks for the start of training have just run. A difference is then an error,
        because an uninterrupted job would not have run them again. In a later check, at the first update, a difference
        is ignored: the script's loop may have made it on purpose.
        """
        if (state := self._state()) is None:
            return

        trained = _weights_of(state, trained_only=True)
        comparison = digests.compare(self._digest, digests.take(trained, limit=None))
        if comparison.different and after_hooks:
            self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
            what = f"after the resume, a callback changed {describe(comparison)}"
            fail_resume(self._rank, what, "Initialize weights only at step 0.")
        # An agreement needs at least one tensor that was compared and is equal, and none that differs.
        if comparison.equal and not comparison.different:
            report_all(self._rank, [Agreed.WEIGHTS])

        optimizers = list(state.optimizers.values())
        results = optimizer_state.compare_with_restore(self._optimizer_sample, optimizers, after_hooks=after_hooks)
        report_all(self._rank, results)


def _weights_of(state: Any, *, trained_only: bool = False) -> Tensors:
    """Return this rank's weights in a TrainState."""
    return {
        f"{component}/{name}": tensor
        for component, model in state.module_indexes().items()
        for name, tensor in live_objects.weights_of(model, trained_only=trained_only).items()
    }
