"""Saves and restores the generators of loader workers, and reports where that is not possible.

`TrainingWorkers` covers a loader that a resume enters in the middle of a pass, and `OtherLoaders` those that are
between two passes, such as an evaluation's. saved_workers.py has what both need.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from torch.utils.data import DataLoader

from zrun.restart.verify.results import Risk
from zrun.state.data import loader_parts
from zrun.state.loaders.pool import clock
from zrun.state.loaders.pool_rng import SkipPlan, pack_rng, unpack_rng
from zrun.state.loaders.saved_workers import basic_state, is_running, restore_workers, rng_fits, state_between_passes
from zrun.state.loaders.worker_pools import get_follower
from zrun.watch.rank.context import current_rank


class TrainingWorkers:
    """The workers of one DataLoader, through the epochs of a training. Create it before the loader's first pass.

    A save before batch 40 of an epoch has up to two RNG states of the pool:

        "origin"    persistent workers as they began the epoch, for a resume that reads batches 0 to 39 again
        "inside"    the workers just before batch 40 (the "position"), for a resume that skips those batches

    The methods are called in this order:

        saving      begin_epoch, [reads], state_dict, end_epoch
        resuming    restore, begin_epoch, plan, [reads], end_plan
    """

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        follower = get_follower() if loader.num_workers else None
        self._loader_record = None if follower is None else follower.follow(loader)
        """The generators' states that the workers have reported with their batches, or None if none are collected."""
        self._in_epoch = False
        self._loaded_plan: SkipPlan | None = None
        """The restored "position" and "inside" RNG state, from `restore` until `plan`."""

    def begin_epoch(self) -> None:
        """Call before the epoch's iterator is created."""
        self._in_epoch = True
        if self._loader_record is not None:
            self._loader_record.first_pass = None

    def end_epoch(self) -> None:
        self._in_epoch = False

    def state_dict(self, position: int) -> dict[str, Any]:
        """`position` is the batch to which a resume will skip. It must be one of the last that were read."""
        record = self._loader_record
        # The epoch's first pass is the training's. A callback may have begun later ones.
        first_pass = record.first_pass if record is not None and self._in_epoch else None
        if record is None or first_pass is None:
            return state_between_passes(self.loader)

        # The *pool* is the pass's worker processes. Take in their latest reports, which updates `record`.
        first_pass.pool.collect()
        state = basic_state(self.loader, record)
        # A pass has an origin only if persistent workers were running before it. A resume must then start them too.
        if first_pass.origin is not None:
            state["running"] = True
            # The pool has `failed` if a worker has reported that its generators cannot be restored.
            state["origin"] = (
                None if first_pass.pool.failed else pack_rng(first_pass.origin, record.used_generator_names)
            )

        # Skipping needs workers that are still in this pass, and batches with indices, which a stream lacks.
        # Otherwise there is no "inside" RNG state, and `plan` will return False.
        if first_pass.pool.current_pass is first_pass and not first_pass.pool.is_stream:
            state["position"] = position
            state["inside"] = pack_rng(first_pass.rng_before(position), record.used_generator_names)
        return state

    @property
    def changed_counters(self) -> set[str]:
        """The attributes of the dataset that change inside the workers."""
        return set() if self._loader_record is None else self._loader_record.changed_counters

    def restore(self, saved: Mapping[str, Any], *, quietly: bool = False, seeks: bool = False) -> None:
        """Return the workers to the start of the saved epoch. Call before the rank's generators are restored.

        `quietly` omits the warning about other random numbers. `seeks` says that each worker's stream will get its own
        saved state back, so that there is no loss to warn of.
        """
        restore_workers(self.loader, saved, quietly=quietly, seeks=seeks)
        if rng_fits(self.loader, saved) and saved.get("inside") is not None:
            self._loaded_plan = SkipPlan(saved["position"], unpack_rng(saved["inside"]))

    def plan(self, position: int) -> bool:
        """Prepare the next pass to start at batch `position`, with the workers' generators as they were saved there.

        Return False if the restored state has no RNG state for that batch.
        """
        plan = self._loaded_plan
        self._loaded_plan = None
        if self._loader_record is None or plan is None or plan.position != position:
            return False
        self._loader_record.next_pass.plan = plan
        return True

    def end_plan(self) -> None:
        """Discard an unused plan, so that it does not apply to a later pass."""
        self._loaded_plan = None
        if self._loader_record is not None:
            self._loader_record.next_pass.plan = None

    def check_order(self) -> None:
        """Call after a resume inside an epoch. Reports if the batches that were skipped may not be those trained on."""
        if self.loader.num_workers > 1 and not getattr(self.loader, "in_order", True):
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                "with in_order=False, a resume inside an epoch may repeat or omit the few batches that were overtaken",
                "Set in_order=True for an exact resume.",
            )


class OtherLoaders:
    """The persistent workers of a training's other loaders.

    Args:
        find: Returns the loaders by name. It first creates those with the given names, if they do not exist yet.

    """

    def __init__(self, find: Callable[[Collection[str]], Mapping[str, Any]] = lambda _: {}) -> None:
        self.find = find
        self._creation_tick = next(clock)
        """A tick of the counter that orders passes. Those with a higher one have begun during this training."""

    def state_dict(self, training: Collection[Any]) -> dict[str, Any]:
        """Return the states of the running workers, without those of the `training` loaders, which are saved elsewhere.

        "unknown" names the datasets of other persistent loaders that this training has used, but `find` does not know.
        """
        loaders = {name: base_of(loader) for name, loader in self.find(()).items()}
        running = {name: loader for name, loader in loaders.items() if loader is not None and is_running(loader)}

        unknown = self._find_unknown([*training, *running.values()])
        return {
            "named": {name: state_between_passes(loader) for name, loader in running.items()},
            "unknown": sorted(unknown),
        }

    def _find_unknown(self, known_loaders: Collection[Any]) -> set[str]:
        """Name the datasets of all other persistent loaders whose latest pass has begun during this training."""
        known = set(map(id, known_loaders))
        follower = get_follower()
        pools = follower.persistent_pools() if follower is not None else []
        return {
            pool.loader_record.name
            for loader, pool in pools
            if id(loader) not in known
            and pool.current_pass is not None
            and pool.current_pass.start_tick > self._creation_tick
        }

    def restore(self, saved: Mapping[str, Any], *, quietly: bool = False) -> None:
        """Call before the rank's generators are restored."""
        loaders = self.find(list(saved["named"]))
        lost = list(saved["unknown"])
        for name, state in saved["named"].items():
            if (loader := base_of(loaders.get(name))) is None:
                lost.append(state.get("dataset", name))
            else:
                restore_workers(loader, state, quietly=quietly)
        for name in lost:
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                f"the persistent workers that load {name} start again, which changes the random numbers from then on",
                "zrun restores the workers of the framework's training and evaluation loaders. For another loader, "
                "set persistent_workers=False.",
            )


def base_of(loader: Any) -> Any:
    """Return the DataLoader inside any wrappers, or None."""
    # `wrapper_chain_of` is empty unless the object is a loader, or wraps exactly one.
    base = loader_parts.unwrap(loader) if loader_parts.wrapper_chain_of(loader) else None
    # A subclass may never have called DataLoader.__init__, which sets this attribute.
    is_initialized = isinstance(base, DataLoader) and "persistent_workers" in vars(base)
    return base if is_initialized else None
