"""Notices that a resumed script has built its optimizers with new settings, which the restore has overwritten.

Say that a training began with lr=0.1, and its schedule has reached 0.03. The user resumes with lr=0.2, which restores
0.03. That value would also differ from an unedited script's. So each saved state has a *record*:

    groups               the settings of each group from which its training has come, as a script has built them
    global_batch         the samples in one step at that time, as far as zrun knows them
    allowed_in           under `--allow-changed optimizer`, the job and the attempt that the user has started with it
    rate_set_by_script   present if the script has put a new rate into the restored groups, so none may be scaled

Since the record travels with the state, a change is applied to every state from before it, and to no later one.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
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
_SET_BY_SCRIPT: Final = "rate_set_by_script"


@dataclass(frozen=True, slots=True)
class Built:
    """A training's optimizers and schedulers, with the settings that they had before a restore."""

    optimizers: list[Any]
    settings: list[Settings]
    schedulers: Schedulers
    get_global_batch: Callable[[], int]
    has_state: bool
    """The script has loaded or stepped an optimizer, so `settings` may be values that a training has reached."""

    @classmethod
    def of(cls, optimizers: Iterable[Any], schedulers: Iterable[Any], get_global_batch: Callable[[], int]) -> "Built":
        optimizers = list(optimizers)
        settings = [read_settings(group) for group in _list_groups(optimizers)]
        return cls(optimizers, settings, Schedulers(schedulers), get_global_batch, _has_state(optimizers))

    def may_be_loaded(self, old: Sequence[Settings]) -> bool:
        """After the restore: whether `settings` may come from the script's own `load_state_dict`."""
        if self.has_state or _has_state(self.optimizers):
            return self.has_state
        # Plain SGD never has state. But a load leaves `defaults` alone, which then still has the `old` rate.
        defaults = [
            read_settings(getattr(optimizer, "defaults", {}))
            for optimizer in self.optimizers
            for _ in _list_groups([optimizer])
        ]
        return any(
            "lr" in find_changes(before, now) and "lr" not in find_changes(before, default)
            for before, now, default in zip(old, self.settings, defaults, strict=False)
        )


def _has_state(optimizers: Iterable[Any]) -> bool:
    """Adagrad creates its state in advance, at step 0, which does not count."""
    states = (getattr(optimizer, "state", None) for optimizer in optimizers)
    entries = (entry for state in states if isinstance(state, Mapping) for entry in state.values())
    return any(isinstance(entry, Mapping) and entry and bool(entry.get("step", 1)) for entry in entries)


def _read_rates(groups: Iterable[Mapping[str, Any]]) -> list[Settings]:
    """Return the present rate of each group, as opposed to its base rate."""
    return [read_settings({"lr": group.get("lr")}) for group in groups]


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
        self._pending_report: Callable[[], None] | None = None

    @property
    def is_allowed(self) -> bool:
        return KEY in self._rank.settings.allow_changed

    def begin(self) -> None:
        """Note that the training runs with the script's own settings."""
        built, self.built = self.built, None
        if built is None:
            return
        self.is_known = True
        if built.has_state:
            return
        self.record = stamp({"groups": built.settings, "global_batch": built.get_global_batch()})
        if self.is_allowed:
            self.record["allowed_in"] = self._request

    def resume(self, saved: Mapping[str, Any] | None, *, warns_without_record: bool = True) -> None:
        """Apply, refuse or report new settings. `saved` is the record of the restored state, if that has one."""
        self.apply(saved, warns_without_record=warns_without_record)
        self.report()

    def apply(self, saved: Mapping[str, Any] | None, *, warns_without_record: bool = True) -> None:
        """Do the first half of `resume`. The script's hooks may then run, and set rates of their own."""
        self.record = None if saved is None else dict(saved)
        built = self.built
        if built is None:
            return
        groups = _list_groups(built.optimizers)
        old = saved["groups"] if saved else [estimate_settings(group) for group in groups[: len(built.settings)]]
        changes = _describe_changes(old, built.settings) if len(old) == len(built.settings) else ""
        if not changes:
            self.begin()
            return

        # Without a record or `initial_lr`, a rate that ReduceLROnPlateau has lowered looks like another setting.
        lacks_base_rate = saved is None and any(
            "initial_lr" not in group and "lr" in find_changes(before, now)
            for group, before, now in zip(groups, old, built.settings, strict=False)
        )
        is_certain = not (lacks_base_rate or built.may_be_loaded(old) or (saved and saved.get(_SET_BY_SCRIPT)))
        # After an automatic restart on fewer nodes, say, a script may compute a rate that the user has never seen.
        is_settled = saved is not None and self._is_automatic and saved.get("allowed_in") == self._request
        if is_certain and self.is_allowed and not is_settled:
            hyperparameters.apply(groups, built.schedulers, old, built.settings)
            verifier_of(self._rank).expect_other_rates()
            if self._rank.rank == 0:
                self._rank.say(f"the optimizer continues with new settings: {changes}")
            self.begin()
            return

        self.built = None
        self.is_known = True
        may_have_decayed = lacks_base_rate and bool(built.schedulers)
        warns = saved is not None or (warns_without_record and (self.is_allowed or not may_have_decayed))
        self._pending_report = partial(self._report, built, old, _read_rates(groups), is_certain, warns=warns)

    def report(self) -> None:
        """Refuse, or warn of, the new settings that neither `apply` nor the script has put into effect."""
        pending, self._pending_report = self._pending_report, None
        if pending is not None:
            pending()

    def _report(
        self, built: Built, old: list[Settings], restored_rates: list[Settings], is_certain: bool, *, warns: bool
    ) -> None:
        saved = self.record
        groups = _list_groups(built.optimizers)
        rates = _read_rates(groups)
        # A script may scale its rate with the global batch, and nobody is there to answer a restart or a requeue.
        is_by_user = not self._is_automatic and env.get("SLURM_RESTART_COUNT", "0") == "0"
        refuses = is_certain and saved is not None and is_by_user and saved["global_batch"] == built.get_global_batch()
        if any(map(find_changes, restored_rates, rates)):
            record = saved or stamp({"groups": old, "global_batch": built.get_global_batch()})
            self.record = record | {_SET_BY_SCRIPT: True}
            is_certain = refuses
        # A schedule may be passing through the new base rate by chance, or may overwrite the script's at its next step.
        effective = [
            before | rate if not find_changes(rate, now) and not (is_certain and "initial_lr" in group) else before
            for group, before, now, rate in zip(groups, old, built.settings, rates, strict=False)
        ]
        changes = _describe_changes(effective, built.settings)

        if refuses:
            self.refused_changes = changes
        elif changes and warns and self._rank.rank == 0:
            advice = f" (--allow-changed {KEY} applies them)" if is_certain and not self.is_allowed else ""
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
