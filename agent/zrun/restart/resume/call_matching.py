"""Matches a `train()` or `fit()` call to the same call of an earlier attempt. Pure.

A script may train several times (stages, folds), skip what it has finished, and name its output directory after the
time of day. Resuming another training's checkpoint would be silently wrong, so an ambiguous match is no match.

Earlier attempts have recorded their calls and checkpoints in the ledger. TrainingIdentity reads them with
call_history.py, adjusts the new call with `follow_edits`, and then asks `match`.
"""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from zrun.core.strings import moments
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.resume.settings import SHAPES

_COUNTER: Final = re.compile(r"\d+")
_VERSION_BEFORE_TIME: Final = re.compile(rf"/v\d+-(?={moments.MASK})")
"""The `/v3-` in `out/v3-20250101-120000`, once the time is masked. Tools such as ms-swift count up at each start."""
_DAY_S: Final = 86400.0
_TIME: Final = re.compile(r"\d{6,}|\d{2,4}[-_:.]\d\d[-_:.]\d\d")
"""Digits that look like a date or a time, such as `20250101` or `12-30-05`."""


@dataclass(frozen=True, slots=True)
class Call:
    """What identifies one call of `train()` or `fit()`. The ledger stores these fields."""

    directory: str
    site: str
    """The files and lines of the user's code that lead to the call."""
    signature: str
    """A digest of the parameter shapes and main hyperparameters."""
    requested: str | None = None
    """The checkpoint that the script asked for."""
    in_loop: bool = False
    """One of the lines of the `site` stands inside a loop."""
    settings: dict[str, str] = field(default_factory=dict)
    """The hyperparameters by name, and under the key SHAPES a digest of the parameter shapes."""
    seed: int | None = None
    """torch's initial seed. It is random unless the script sets it, so only equal seeds mean something."""
    lines: str = ""
    """A digest of the text of those lines of the site. It survives an edit that only moves them."""
    whole_shapes: str = ""
    """A digest of the unsharded parameters' shapes. Empty unless `signature` and `settings` describe shards."""

    @property
    def timeless(self) -> str:
        """The directory without the dates and times in its name."""
        return _TIME.sub("TIME", self.directory)


@dataclass(slots=True)
class TrainingRecord:
    """What the ledger has of one training, over all attempts that have run it."""

    id: str
    call: Call
    finished: bool = False
    checkpoints: list[Entry] = field(default_factory=list)
    """Oldest first."""
    settings: dict[str, str] = field(default_factory=dict)
    """The settings of its call and of its optimizers, in the last attempt that began it."""
    started_from: str | None = None
    """The checkpoint that the script asked for in the first attempt."""
    attempt: int = field(default=0, compare=False)
    """The last attempt that began it."""


class CallMatch(NamedTuple):
    """The result of `match`. With neither field filled, the call is taken for a new training."""

    training: TrainingRecord | None
    """The training that the call continues."""
    uncertain: list[TrainingRecord]
    """Without a `training`, those that the call might be. None of them is resumed."""


def follow_edits(call: Call, earlier: Sequence[TrainingRecord]) -> Call:
    """Return `call` as an earlier attempt recorded it, if its lines have moved or the number of ranks has changed."""
    call = _with_earlier_shards(call, earlier)
    earlier_sites = [training.call.site for training in earlier if call.lines and training.call.lines == call.lines]
    return replace(call, site=earlier_sites[0]) if earlier_sites else call


def _with_earlier_shards(call: Call, earlier: Sequence[TrainingRecord]) -> Call:
    """Return `call` with the digests that an earlier attempt has recorded for the same whole model.

    On 4 ranks, a model has other shards than on 8, and hence other digests. It would otherwise look like a new model.
    """
    same_model = [training.call for training in earlier if training.call.whole_shapes == call.whole_shapes]
    if not call.whole_shapes or not same_model:
        return call

    settings = call.settings | {SHAPES: same_model[0].settings[SHAPES]}
    for earlier_call in same_model:
        if earlier_call.settings == settings:  # they include the hyperparameters of the signature
            return replace(call, settings=settings, signature=earlier_call.signature)
    return replace(call, settings=settings)


_EXACT_KEY: Final = ("directory", "site")
_KEYS: Final = (
    _EXACT_KEY,
    ("directory",),  # the call comes from another line, as from the script's branch for a resume
    ("timeless", "site"),  # out/20250101-120000 has become out/20250101-130000
    ("site",),  # the directory has a new name, such as a random one
    (),  # only the signature is the same
)
"""The attributes by which calls are matched, besides the signature, from the most specific to the least."""


def match(call: Call, earlier: Sequence[TrainingRecord], begun_ids: Collection[str]) -> CallMatch:
    """Find the training that `call` continues.

    `begun_ids` holds the ids of the trainings that this attempt has already begun. The rules, in order:

    1. A trial of a hyperparameter search is matched by its settings and its place in the order.
    2. Among the trainings with the same signature, the first of `_KEYS` that fits any must fit exactly one.
    3. If none has the signature, the call may be an interrupted training whose hyperparameters were edited.
    """
    if (trial := _trial_of_search(call, earlier, begun_ids)) is not None:
        return CallMatch(trial, uncertain=[])

    for key in _KEYS:
        matches = [training for training in earlier if _agree_in(("signature", *key), training.call, call)]
        if matches:
            return _choose_among(matches, call, earlier, begun_ids, is_exact=key == _EXACT_KEY)

    return CallMatch(_find_edited(call, earlier, begun_ids), uncertain=[])


def _find_edited(call: Call, earlier: Sequence[TrainingRecord], begun_ids: Collection[str]) -> TrainingRecord | None:
    """Match a call whose hyperparameters the user has edited. It still has its line, its model and its directory."""
    edited = find_replaced_training(call, earlier, begun_ids)
    if edited is None:
        return None
    has_same_model = edited.settings.get(SHAPES, "") == call.settings.get(SHAPES)
    return edited if has_same_model and edited.call.timeless == call.timeless else None


def find_replaced_training(
    call: Call, earlier: Sequence[TrainingRecord], begun_ids: Collection[str]
) -> TrainingRecord | None:
    """Return the interrupted training whose place `call` takes, because it comes from the same line.

    That holds only for a line that trains once. So the line must be in no loop of the script, and must have made just
    one training. If it has made several, a library calls it repeatedly, as in a search for hyperparameters.
    """
    same_site = [training for training in earlier if training.call.site == call.site]
    if len(same_site) != 1 or call.in_loop:
        return None
    training = same_site[0]
    # Only an interrupted training is replaced, and only by one call of this attempt.
    return None if training.finished or training.id in begun_ids else training


def _choose_among(
    matches: list[TrainingRecord],
    call: Call,
    earlier: Sequence[TrainingRecord],
    begun_ids: Collection[str],
    *,
    is_exact: bool,
) -> CallMatch:
    """Choose among the trainings that agree with the call: in directory and site if `is_exact`, or else in less."""
    not_begun = [training for training in matches if training.id not in begun_ids]
    # Several trainings fit, or a previous call of this attempt has taken the only one.
    if len(matches) > 1 or not not_begun:
        return CallMatch(None, uncertain=[training for training in not_begun if not training.finished])

    only_match = not_begun[0]
    if is_exact and _may_be_next_iteration(call, only_match, earlier):
        return CallMatch(None, uncertain=[only_match])
    if is_exact or not only_match.finished or _has_renamed_directory(call, only_match):
        return CallMatch(only_match, uncertain=[])
    # A loose match with a finished training is not enough: the call may be the script's next stage.
    return CallMatch(None, uncertain=[])


def _agree_in(attributes: Sequence[str], call: Call, other: Call) -> bool:
    return all(getattr(call, name) == getattr(other, name) for name in attributes)


def _trial_of_search(
    call: Call, earlier: Sequence[TrainingRecord], begun_ids: Collection[str]
) -> TrainingRecord | None:
    """Match a call in a search: one line has made several trainings in one directory, and the last was interrupted.

    A restarted script either skips the finished trials, and begins with the interrupted one, or repeats all its calls.
    The first call shows which, provided that these two trials differ. From then on, the order tells equal ones apart.

    Say that A and B were finished, and C was interrupted. A first call like C continues C, and a first call like A
    repeats A. If it is like both, there is no match.
    """
    trials = [
        training for training in earlier if (training.call.site, training.call.directory) == (call.site, call.directory)
    ]
    if len(trials) < 2:
        return None  # this is no search
    if trials[-1].finished or trials[-1].id in begun_ids:
        return None  # no trial was interrupted, or this attempt has continued it already

    equal_trials = _trials_like(call, trials)
    interrupted = trials[-1]
    is_first_call = not any(trial.id in begun_ids for trial in trials)
    may_have_skipped = is_first_call and interrupted in equal_trials

    next_trial = _next_repeated_trial(trials, earlier, begun_ids)
    if next_trial in equal_trials and not may_have_skipped:
        return next_trial
    # Otherwise the call continues the interrupted trial, provided that it is like no other.
    return interrupted if equal_trials == [interrupted] else None


def _trials_like(call: Call, trials: list[TrainingRecord]) -> list[TrainingRecord]:
    """Return the trials that have the call's model and hyperparameters."""
    equal_trials = [
        trial for trial in trials if (trial.call.signature, trial.call.settings) == (call.signature, call.settings)
    ]
    # Prefer those with the same seed. If there are none, the seeds may be random, and so rule nothing out.
    return [trial for trial in equal_trials if trial.call.seed == call.seed] or equal_trials


def _next_repeated_trial(
    trials: list[TrainingRecord], earlier: Sequence[TrainingRecord], begun_ids: Collection[str]
) -> TrainingRecord | None:
    """Return the trial that comes next if this attempt repeats the earlier calls in their order.

    Of the trials A, B and C, that is A at first, and B once A has begun. It is None if only B has begun, or if this
    attempt has begun any new training.
    """
    begun_count = sum(trial.id in begun_ids for trial in trials)
    has_only_repeated = set(begun_ids) <= {training.id for training in earlier}
    is_in_order = has_only_repeated and all(trial.id in begun_ids for trial in trials[:begun_count])
    return trials[begun_count] if is_in_order else None


def _may_be_next_iteration(call: Call, training: TrainingRecord, earlier: Sequence[TrainingRecord]) -> bool:
    """Whether a call that equals a finished training may still be a new one.

    Say that a loop trains all folds in one directory, and skips the finished fold 1 after a restart. Its call for
    fold 2 then looks exactly like the recorded call for fold 1.
    """
    directories = {other.call.directory for other in earlier if other.call.site == call.site}
    return call.in_loop and training.finished and len(directories) == 1


def _has_renamed_directory(call: Call, training: TrainingRecord) -> bool:
    """Whether a finished training is this call, in a directory that gets a new name at each start.

    Outside a loop, a line trains only once. But a script may count what it has finished, and go on to `fold-2`.
    """
    earlier_call = training.call
    new_parts = set(call.directory.split("/")) - set(earlier_call.directory.split("/"))
    differs_only_in_numbers = _COUNTER.sub("N", call.directory) == _COUNTER.sub("N", earlier_call.directory)
    # `fold-1` and `fold-2` differ by a counter. `run-120000` and `run-130000` differ by a time.
    has_counter = differs_only_in_numbers and not any(map(_TIME.search, new_parts))
    return call.site == earlier_call.site and not (call.in_loop or has_counter)


def is_same_folder(call: Call, before: Call, now: float) -> bool:
    """Whether the two output folders differ at most in the time of their attempts. `now` is the Unix time."""
    # Digits count as a date only within the given range: the past day for this attempt, any past time for the other.
    folder = moments.mask_dates(call.directory, now - _DAY_S, now)
    earlier_folder = moments.mask_dates(before.directory, 0.0, now)
    if call.directory == before.directory:
        return True
    return _VERSION_BEFORE_TIME.sub("/", folder) == _VERSION_BEFORE_TIME.sub("/", earlier_folder)
