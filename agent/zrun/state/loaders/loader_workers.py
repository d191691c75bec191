"""Saves and restores the generators of loader workers, and reports where that is not possible.

`TrainingWorkers` covers a loader that a resume enters in the middle of a pass, and `OtherLoaders` those that are
between two passes, such as an evaluation's. Neither knows a framework.

Persistent workers matter even if they draw no random numbers: only a loader's first pass takes their seed from the
rank's generator, so workers that were running must be running again before the rank's generators are restored.

A *pass* is one iteration over a loader, and a *pool* is one set of worker processes. Workers report their generators'
states with each batch. The process's *follower* (worker_pools.py) collects these reports, and has a `Followed` record
for each loader. A *mark* has the states of all workers at one point.
"""

# ruff: noqa: SLF001 - torch's loader has no public name for its persistent iterator

from collections.abc import Callable, Collection, Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from zrun.restart.verify.results import Risk
from zrun.state.data import passes
from zrun.state.loaders.pool import Followed, SkipPlan, clock
from zrun.state.loaders.pool_marks import pack_mark, unpack_mark
from zrun.state.loaders.worker_pools import get_follower, stop_workers
from zrun.watch.rank.context import current_rank


def undescribed(*, running: bool) -> dict[str, Any]:
    """Return the state of workers in a save of an earlier release, which tells at most whether they were running."""
    return {"running": running}


def base_of(loader: Any) -> Any:
    """Return the DataLoader inside any wrappers, or None."""
    # `layers` is empty unless the object is a loader, or wraps exactly one.
    base = passes.unwrap(loader) if passes.layers(loader) else None
    # A subclass may never have called DataLoader.__init__, which sets this attribute.
    is_initialized = isinstance(base, DataLoader) and "persistent_workers" in vars(base)
    return base if is_initialized else None


class TrainingWorkers:
    """The workers of one DataLoader, through the epochs of a training. Create it before the loader's first pass.

    A state that is saved before batch 40 of an epoch has up to two marks:

        "origin"    persistent workers as they began the epoch, for a resume that reads batches 0 to 39 again
        "inside"    the workers just before batch 40 (the "position"), for a resume that skips those batches

    The methods are called in this order:

        saving      begin_epoch, [reads], state_dict, end_epoch
        resuming    restore, begin_epoch, plan, [reads], end_plan
    """

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        follower = get_follower() if loader.num_workers else None
        self._followed = None if follower is None else follower.follow(loader)
        self._in_epoch = False
        self._loaded_plan: SkipPlan | None = None
        """The restored "position" and "inside" mark, from `restore` until `plan`."""

    def begin_epoch(self) -> None:
        """Call before the epoch's iterator is created."""
        self._in_epoch = True
        if self._followed is not None:
            self._followed.first_pass = None

    def end_epoch(self) -> None:
        self._in_epoch = False

    def state_dict(self, position: int) -> dict[str, Any]:
        """`position` is the batch to which a resume will skip. It must be one of the last that were read."""
        followed = self._followed
        # The epoch's first pass is the training's. A callback may have begun later ones.
        first_pass = followed.first_pass if followed is not None and self._in_epoch else None
        if followed is None or first_pass is None:
            return _state_between_passes(self.loader)

        # Take in the workers' latest reports, which updates `followed`.
        first_pass.pool.collect()
        state = _basic_state(self.loader, followed)
        # A pass has an origin only if persistent workers were running before it. A resume must then start them too.
        # A pool has `failed` if a worker has reported that its generators cannot be restored.
        if first_pass.origin is not None:
            state["running"] = True
            state["origin"] = None if first_pass.pool.failed else pack_mark(first_pass.origin, followed.drawn)

        # Batches are skipped by their indices, which a stream lacks. Nor may the workers have begun another pass since.
        if first_pass.pool.current is first_pass and not first_pass.pool.stream:
            state["position"] = position
            state["inside"] = pack_mark(first_pass.before(position), followed.drawn)
        return state

    @property
    def changed_counters(self) -> set[str]:
        """The attributes of the dataset that change inside the workers."""
        return set() if self._followed is None else self._followed.changed_counters

    def restore(self, saved: Mapping[str, Any], *, quietly: bool = False, seeks: bool = False) -> None:
        """Return the workers to the start of the saved epoch. Call before the rank's generators are restored.

        `quietly` omits the warning about other random numbers. `seeks` says that each worker's stream will get its own
        saved state back, so that there is no loss to warn of.
        """
        _restore(self.loader, saved, quietly=quietly, seeks=seeks)
        if _marks_fit(self.loader, saved) and saved.get("inside") is not None:
            self._loaded_plan = SkipPlan(saved["position"], unpack_mark(saved["inside"]))

    def plan(self, position: int) -> bool:
        """Prepare the next pass to start at batch `position`, with the workers' generators as they were saved there.

        Return False if the restored state has no mark for that batch.
        """
        plan = self._loaded_plan
        self._loaded_plan = None
        if self._followed is None or plan is None or plan.position != position:
            return False
        self._followed.next_pass.plan = plan
        return True

    def end_plan(self) -> None:
        """Discard an unused plan, so that it does not apply to a later pass."""
        self._loaded_plan = None
        if self._followed is not None:
            self._followed.next_pass.plan = None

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
        self._created = next(clock)
        """A tick of the counter that orders passes. Those with a higher one have begun during this training."""

    def state_dict(self, training: Collection[Any]) -> dict[str, Any]:
        """Return the states of the running workers, without those of the `training` loaders, which are saved elsewhere.

        "unknown" names the datasets of other persistent loaders that this training has used, but `find` does not know.
        """
        loaders = {name: base_of(loader) for name, loader in self.find(()).items()}
        running = {name: loader for name, loader in loaders.items() if loader is not None and _is_running(loader)}

        known = set(map(id, [*training, *running.values()]))
        follower = get_follower()
        pools = follower.persistent() if follower is not None else []
        unknown = {
            pool.followed.name
            for loader, pool in pools
            if id(loader) not in known and pool.current is not None and pool.current.began > self._created
        }
        return {
            "named": {name: _state_between_passes(loader) for name, loader in running.items()},
            "unknown": sorted(unknown),
        }

    def restore(self, saved: Mapping[str, Any], *, quietly: bool = False) -> None:
        """Call before the rank's generators are restored."""
        loaders = self.find(list(saved["named"]))
        lost = list(saved["unknown"])
        for name, state in saved["named"].items():
            if (loader := base_of(loaders.get(name))) is None:
                lost.append(state.get("dataset", name))
            else:
                _restore(loader, state, quietly=quietly)
        for name in lost:
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                f"the persistent workers that load {name} start again, which changes the random numbers from then on",
                "zrun restores the workers of the framework's training and evaluation loaders. For another loader, "
                "set persistent_workers=False.",
            )


def _basic_state(loader: Any, followed: Followed | None) -> dict[str, Any]:
    """Return the part of a saved state that has no marks."""
    return {
        "dataset": type(loader.dataset).__name__,
        "ranks": current_rank().world_size,
        "workers": loader.num_workers,
        # The names of the generators that the workers have used, or None if no worker has reported yet.
        "drawn": sorted(followed.drawn) if followed is not None and followed.reported else None,
        # Whether zrun seeds each batch, so that the workers' generators do not matter.
        "seeded": followed is not None and followed.seeded,
        # Whether a resume must start persistent workers before the next pass. The callers set this.
        "running": False,
    }


def _state_between_passes(loader: Any) -> dict[str, Any]:
    """Return the state of a loader that is not being read. Its "origin" is the mark with which the next pass begins."""
    follower = get_follower() if loader.num_workers else None
    followed = None if follower is None else follower.follow(loader)
    pool = None if follower is None else follower.pool_of(loader._iterator)
    origin = None if pool is None else pack_mark(pool.mark_for_next_pass(), pool.followed.drawn)
    return _basic_state(loader, followed) | {"running": _is_running(loader), "origin": origin}


def _is_running(loader: Any) -> bool:
    return bool(loader.persistent_workers and loader._iterator is not None)


def _marks_fit(loader: Any, saved: Mapping[str, Any]) -> bool:
    return _has_same_ranks(saved) and bool(saved["workers"] == loader.num_workers)


def _has_same_ranks(saved: Mapping[str, Any]) -> bool:
    """With another number of ranks, every rank has loaded rank 0's state."""
    return bool(saved.get("ranks") == current_rank().world_size)


def _restore(loader: Any, saved: Mapping[str, Any], *, quietly: bool, seeks: bool = False) -> None:
    """Start, restore or stop persistent workers as saved."""
    fits = _marks_fit(loader, saved)
    follower = get_follower() if loader.num_workers else None
    if follower is not None and fits:
        # Take over what the earlier attempt had learned about these workers.
        followed = follower.follow(loader)
        followed.reported |= saved["drawn"] is not None
        followed.drawn.update(saved["drawn"] or ())
        followed.seeded = saved["seeded"]
    if _has_same_ranks(saved) and not fits:
        _report_changed_worker_count(loader, saved)

    if not loader.persistent_workers:
        return
    if not saved["running"]:
        stop_workers(loader)
        return

    origin = unpack_mark(saved["origin"]) if fits and saved["origin"] is not None else None
    if follower is not None:
        follower.start(loader, origin)
    elif loader._iterator is None:
        # Creating the iterator starts the workers, and the loader keeps it.
        iter(loader)

    # Rank 0 warns of what the new workers may lack: a stream's own state, or generators that were not restored.
    rank = current_rank()
    if seeks or rank.rank != 0:
        return
    are_restored = origin is not None and follower is not None
    name = type(loader.dataset).__name__
    if isinstance(loader.dataset, IterableDataset):
        rank.warn(f"the persistent workers of the stream {name} start again, and may have lost what it kept in them")
    elif not (are_restored or quietly or saved.get("seeded")):
        rank.warn(f"the persistent workers that load {name} start again, so random numbers that they draw differ")


def _report_changed_worker_count(loader: Any, saved: Mapping[str, Any]) -> None:
    """Report a change of num_workers, unless it is known not to affect the data."""
    # None means that it is unknown whether the workers draw random numbers. Only an empty list rules that out.
    may_draw = saved["drawn"] != [] and not saved["seeded"]
    if may_draw or isinstance(loader.dataset, IterableDataset):
        current_rank().report_risk(
            Risk.INEXACT_RESUME,
            f"num_workers has changed from {saved['workers']} to {loader.num_workers}, so the random augmentation of "
            f"{saved['dataset']}, or the order of a stream, differs from now on",
            "Keep the number of loader workers for an exact resume.",
        )
