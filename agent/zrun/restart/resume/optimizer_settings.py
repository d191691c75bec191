"""Notices that a resumed script has built its optimizers with new settings, which the restore has overwritten.

Say that a training began with lr=0.1, and its schedule has reached 0.03. The user resumes with lr=0.2, which restores
0.03. That value would also differ from an unedited script's. So each saved state has a *record*:

    groups         the settings of each group from which its training has come, as a script has built them
    global_batch   the samples in one step at that time, as far as zrun knows them
    allowed_in     under `--allow-changed optimizer`, the job and the attempt that the user has started with it

Since the record travels with the state, a change is applied to every state from before it, and to no later one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from zrun.core import env
from zrun.core.release import stamp
from zrun.restart.resume import hyperparameters
from zrun.restart.resume.hyperparameters import Schedulers, Settings, estimate_settings, find_changes, read_settings
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext

KEY: Final = "optimizer"
"""The key of `--allow-changed`, and of the record within a saved state."""
NO_EFFECT: Final = "new optimizer settings have no effect on a resumed training"
_MOST_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class Built:
    """A training's optimizers and schedulers, with the settings that they had before a restore."""

    optimizers: list[Any]
    settings: list[Settings]
    schedulers: Schedulers
    get_global_batch: Callable[[], int]

    @classmethod
    def of(cls, optimizers: Iterable[Any], schedulers: Iterable[Any], get_global_batch: Callable[[], int]) -> "Built":
        optimizers = list(optimizers)
        settings = [read_settings(group) for group in _list_groups(optimizers)]
        return cls(optimizers, settings, Schedulers(schedulers), get_global_batch)


def _list_groups(optimizers: Iterable[Any]) -> list[dict[str, Any]]:
    return [group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ())]


class OptimizerSettings:
    """Belongs to one training on one rank. Set `built`, and then call `begin`, or `resume` after the restore."""

    def __init__(self, rank: RankContext) -> None:
        self.built: Built | None = None
        """None if the settings could not be read before the restore, and once the training has begun."""
        self.record: dict[str, Any] | None = None
        """What to store with the coming saves."""
        self.refused_changes = ""
        """Set by `resume` if the job must end before a step."""
        self.is_known = False
        """The script's settings could be read."""
        self._rank = rank

    @property
    def is_allowed(self) -> bool:
        return KEY in self._rank.settings.allow_changed

    def begin(self) -> None:
        """Note that the training runs with the script's own settings."""
        built, self.built = self.built, None
        if built is None:
            return
        self.is_known = True
        self.record = stamp({"groups": built.settings, "global_batch": built.get_global_batch()})
        if self.is_allowed:
            self.record["allowed_in"] = self._request

    def resume(self, saved: Mapping[str, Any] | None, *, warns_without_record: bool = True) -> None:
        """Apply, refuse or report new settings. `saved` is the record of the restored state, if that has one."""
        built = self.built
        if built is None:
            self.record = None if saved is None else dict(saved)
            return
        groups = _list_groups(built.optimizers)
        old = saved["groups"] if saved else [estimate_settings(group) for group in groups[: len(built.settings)]]
        changes = _describe_changes(old, built.settings) if len(old) == len(built.settings) else ""
        # After an automatic restart on fewer nodes, say, a script may compute a rate that the user has never seen.
        is_settled = saved is not None and self._is_automatic and saved.get("allowed_in") == self._request
        if changes and self.is_allowed and not is_settled:
            hyperparameters.apply(groups, built.schedulers, old, built.settings)
            verifier_of(self._rank).expect_other_rates()
            if self._rank.rank == 0:
                self._rank.say(f"the optimizer continues with new settings: {changes}")
        elif changes:
            self._keep_restored(built, saved, changes, warns_without_record=warns_without_record)
            return
        self.begin()

    def _keep_restored(
        self, built: Built, saved: Mapping[str, Any] | None, changes: str, *, warns_without_record: bool
    ) -> None:
        self.built = None
        self.is_known = True
        self.record = None if saved is None else dict(saved)
        # A script may scale its rate with the global batch, and nobody is there to answer a restart or a requeue.
        is_by_user = not self._is_automatic and env.get("SLURM_RESTART_COUNT", "0") == "0"
        if saved is not None and is_by_user and saved["global_batch"] == built.get_global_batch():
            self.refused_changes = changes
            return
        # Without a record, a rate that ReduceLROnPlateau has lowered looks like another setting.
        has_base_rates = not built.schedulers or all("initial_lr" in group for group in _list_groups(built.optimizers))
        if self._rank.rank == 0 and (saved is not None or (warns_without_record and has_base_rates)):
            advice = "" if self.is_allowed else f" (--allow-changed {KEY} applies them)"
            self._rank.warn(f"{NO_EFFECT}: {changes}{advice}")

    @property
    def _is_automatic(self) -> bool:
        return 0 < self._rank.settings.requested_attempt < self._rank.attempt

    @property
    def _request(self) -> list[object]:
        return [env.get(env.JOB), self._rank.settings.requested_attempt]


def _describe_changes(old: Sequence[Settings], new: Sequence[Settings]) -> str:
    changes = [
        f"{key} of group {index} was {before[key]}, not {value}"
        for index, (before, now) in enumerate(zip(old, new, strict=True))
        for key, value in find_changes(before, now).items()
    ]
    return "; ".join(changes[:_MOST_NAMED])
