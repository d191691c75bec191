"""Lets a resumed epoch of the script's DataLoader draw the same order of samples as before.

A shuffle depends on the sampler and on the random generators at the start of the epoch. Their state at that moment is
the epoch's *origin*. DataLoaderFeeder records it for each epoch, and puts it into every save inside that epoch.
"""

from typing import Any

from zrun.state.components import rng
from zrun.state.data.order_state import OrderState
from zrun.state.session.script_loader import ScriptLoader


class EpochShuffle:
    """Holds the current epoch's origin, and the restored state until a resume has used it.

    A new epoch only calls `record_origin`. A resume at batch 30 of an epoch goes like this:

    1. The feeder sets `saved`, and calls `load_epoch_start`.
    2. At the first read, it takes the state out of `saved`, so that no later epoch uses it. From then on it passes that
       state as `taken_state`, first to `resume_epoch`.
    3. The sampler draws the epoch's order again.
    4. `restore_sampler` gives the sampler the state that it had at batch 30.
    """

    def __init__(self, data: ScriptLoader) -> None:
        *wrappers, inner = data.wrapper_chain
        self.order_state = OrderState(inner, data.sampler, wrappers)
        """Reads and sets the sampler's state: its changed "attributes", its "generators" and wrappers' "counters"."""
        self.origin: dict[str, Any] = {}
        """The sampler's state ("order") and the global generators ("rng") at the start of the current epoch."""
        self.saved: dict[str, Any] = {}
        """The restored state. After a save at batch 30, it has these keys, and between two epochs no "origin":

            "order"    the sampler's state at batch 30
            "origin"   {"order": the sampler's state at batch 0, "rng": the global generators at batch 0}
        """
        self.is_seeded_equally = False
        """Whether the script has seeded torch and the sampler alike on all ranks. The feeder sets it."""

    def record_origin(self, *, starts_at_first_read: bool) -> None:
        self.origin = {"order": self.order_state.state_dict(), "rng": rng.capture(devices=False)}
        if starts_at_first_read:
            self.origin["starts_at_first_read"] = True

    @property
    def starts_at_first_read(self) -> bool:
        """Whether a stream's first read has drawn from the origin's generators. Up to 0.8.0, it never did."""
        return "starts_at_first_read" in self.origin

    # Resuming

    @property
    def resumes_inside_epoch(self) -> bool:
        return "origin" in self.saved

    def load_epoch_start(self) -> None:
        """Right after the restore, return the sampler to the start of the saved epoch."""
        self.order_state.load_state_dict(_order_at_epoch_start(self.saved))

    def resume_epoch(self, taken_state: dict[str, Any]) -> None:
        """Return the sampler and the global generators to the saved origin, so that the shuffle repeats."""
        self.origin = taken_state["origin"]
        self.return_to_origin()

    def return_to_origin(self) -> None:
        self.order_state.load_state_dict(self.origin["order"])
        rng.apply(self.origin["rng"])

    def restore_sampler(self, taken_state: dict[str, Any], has_whole_order: bool) -> None:
        """Once a resumed epoch has its order again, restore what the script has changed in the sampler since.

        `has_whole_order` is False for a stream or a very long sampler, whose order is drawn bit by bit. That sampler is
        left alone, because a change would affect the rest of the order.
        """
        if has_whole_order:
            # The counters of the loader's wrappers, such as Fabric's epoch number, are left as they are.
            self.order_state.load_state_dict(taken_state["order"] | {"counters": []})

    # With another batch size or number of ranks, only a part of `saved` still applies.

    def keep_only_order(self) -> None:
        """Keep what it takes to draw the same order. Other entries, such as the next batch, assume the old size."""
        self.saved = {"origin": self.saved["origin"], "order": self.saved["order"]}

    def keep_only_shared_state(self) -> None:
        """Keep only what is equal on all ranks, because the saved state may be another rank's."""
        saved = self.saved
        self.saved = {}
        if saved:
            order = _order_at_epoch_start(saved)
            # The attributes may differ between ranks. So may the generators, unless they were seeded alike.
            generators = order["generators"] if self.is_seeded_equally else []
            self.saved = {"order": order | {"attributes": {}, "generators": generators}}


def _order_at_epoch_start(saved: dict[str, Any]) -> Any:
    if "origin" in saved:
        return saved["origin"]["order"]
    return saved["order"]  # it was saved between two epochs
