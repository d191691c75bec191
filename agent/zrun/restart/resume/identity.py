"""Establishes which of the job's trainings a call of `train()` or `fit()` is.

A script may train several times. Each training has an id, under which the ledger records its call, its settings and its
checkpoints. A call that continues an earlier attempt's training takes over that id.
"""

import uuid
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from zrun.core.compat import StrEnum
from zrun.core.guard import Guard
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.resume import call_history, call_matching
from zrun.restart.resume.call_matching import Call, TrainingRecord
from zrun.restart.resume.catalog import Catalog
from zrun.restart.resume.optimizer_settings import KEY as OPTIMIZER
from zrun.restart.resume.optimizer_settings import NO_EFFECT
from zrun.restart.resume.run_check import RunCheck
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext

_begun_ids: WeakKeyDictionary[Tracker, set[str]] = WeakKeyDictionary()
"""The ids of the trainings that this attempt has begun."""


class TrainingMatch(StrEnum):
    """How this call relates to the *saved* training, to which zrun's newest own state belongs.

    `TrainingIdentity.match` has an example of each case.
    """

    CONTINUES = "continues"
    """An earlier attempt began this training, and the script asks only for its newest state."""
    BEGINS = "begins"
    """The training is new, or the script asks for another starting point."""
    REPEATS = "repeats"
    """The script runs an earlier training again, on its way to the saved one. zrun leaves the state for that one."""
    PRECEDES = "precedes"
    """The training is new, but the script may still come to the saved one. zrun leaves the state here too."""
    ABANDONS = "abandons"
    """The training takes the place of the saved one. The caller must report that the state goes unused."""
    UNKNOWN = "unknown"
    """The ledger lacks the saved training, as after the loss of the run directory. The state goes unused too."""


class TrainingIdentity:
    """Starts as a new training, until `begin` finds an earlier one.

    Only the *leader*, the framework's rank 0, is given the `tracker`, which has the ledger. The others record nothing.
    """

    def __init__(self, rank: RankContext, tracker: Tracker | None, guard: Guard) -> None:
        self.id = uuid.uuid4().hex
        self.continues_earlier_training = False
        """An earlier attempt began this training, and the script asks only for its newest state."""
        self.was_finished = False
        """An earlier attempt has run this training to its end."""
        self.newest_earlier_path: str | None = None
        """An earlier attempt's newest checkpoint, which the warning names if this call starts over."""
        self.starting_points: set[Path] = set()
        """The checkpoints that the script has asked for, in the first attempt and in this one."""

        self._rank = rank
        self._tracker = tracker
        self._guard = guard
        self._run_check = RunCheck(rank)
        """Ends the job if the training shows that zrun has chosen the wrong run for the user's command."""

    def begin(self, call: Call, catalog: Catalog) -> None:
        """On the leader: find the training that `call` continues, add its checkpoints to `catalog`, and record it."""
        assert self._tracker is not None
        begun_ids = _begun_ids.setdefault(self._tracker, set())
        self._run_check.begin()

        earlier_trainings = call_history.read_training_records(self._tracker.entries, self._rank.rank)
        # An edit of the script may have moved the call to another line. Describe it as the earlier attempts did.
        call = call_matching.follow_edits(call, earlier_trainings)
        self._call = call  # kept for `match` and the checks below

        # Without a certain match, there may still be several trainings that this call could be.
        same_training, possible_trainings = call_matching.match(call, earlier_trainings, begun_ids)
        # If the user has changed the model, say, nothing matches. The call is then checked against the interrupted
        # training of the same line, which it replaces.
        predecessor = same_training or call_matching.find_replaced_training(call, earlier_trainings, begun_ids)
        self._check_against(predecessor, is_same=same_training is not None)

        if same_training is not None:
            self.id = same_training.id
            self.was_finished = same_training.finished
            self.continues_earlier_training = _wants_newest_state(call, same_training)
            if self.continues_earlier_training:
                catalog.take_over(same_training.checkpoints)
        if call.requested is None:  # the script has not asked for a checkpoint
            self.newest_earlier_path = _newest_path([same_training] if same_training else possible_trainings)

        self.record("training", call=asdict(call))
        begun_ids.add(self.id)
        starts = (call.requested, same_training.started_from if same_training else None)
        self.starting_points = {Path(path).resolve() for path in starts if path}

    def record(self, event: str, **fields: Any) -> None:
        if self._tracker is not None and not self._guard.disabled:
            with self._guard:
                self._tracker.ledger.append(event, id=self.id, **fields)

    def match(self, saved_id: str | None) -> TrainingMatch | None:
        """On the leader: relate this call to the training `saved_id`, to which zrun's newest own state belongs.

        Say that a script trains A and then B, and that the state is B's. After a restart, the result is:

            for the call of A                                  REPEATS
            for the call of B                                  CONTINUES
            for a new call on another line, before B           PRECEDES, if B is unfinished
            for a call on B's line that trains another model   ABANDONS, if B is unfinished and in no loop
            for a new call after that of B                     BEGINS
            for any new call, if the ledger is lost            UNKNOWN

        Returns None if this call could not be identified.
        """
        if self._tracker is None or self._guard.disabled:
            return None
        begun_ids = _begun_ids[self._tracker]
        earlier_by_id = {
            training.id: training
            for training in call_history.read_training_records(self._tracker.entries, self._rank.rank)
        }
        saved_training = earlier_by_id.get(saved_id or "")

        is_saved_earlier = bool(saved_id) and saved_id not in begun_ids
        if is_saved_earlier and saved_training is None and not self.continues_earlier_training:
            return TrainingMatch.UNKNOWN
        # There is no state, or this attempt has reached its training, in this call or before.
        if saved_training is None or saved_id in begun_ids:
            return TrainingMatch.CONTINUES if self.continues_earlier_training else TrainingMatch.BEGINS
        if self.id in earlier_by_id:
            # An earlier attempt has made this call too, but the saved training is a later one.
            return TrainingMatch.REPEATS
        return self._match_new_training(saved_training, has_met_earlier=not begun_ids.isdisjoint(earlier_by_id))

    def _match_new_training(self, saved_training: TrainingRecord, *, has_met_earlier: bool) -> TrainingMatch:
        """Relate a call that no earlier attempt has made to the saved training, which this attempt has not reached.

        `has_met_earlier` says whether any call of this attempt has matched an earlier attempt's training.
        """
        call = self._call
        saved_call = saved_training.call
        if saved_training.finished:
            # A new training after a finished one is normally the script's next stage. But if it looks just like the
            # saved one, and no call has matched so far, it may be that training, made unrecognizable by an edit.
            is_alike = (call.directory, call.signature) == (saved_call.directory, saved_call.signature)
            if is_alike and not has_met_earlier and not call.in_loop:
                return TrainingMatch.ABANDONS
            return TrainingMatch.BEGINS

        # The saved training may still come: from another line, or from this line in a later round of a loop.
        if call.site != saved_call.site or call.in_loop:
            return TrainingMatch.PRECEDES
        # This call has taken its place. If that leaves a checkpoint unused, the user is warned of the loss anyway, and
        # ABANDONS would report it twice.
        return TrainingMatch.BEGINS if self.newest_earlier_path else TrainingMatch.ABANDONS

    def roll_back(self) -> None:
        """Note that the job goes back to an earlier step of this training."""
        self.newest_earlier_path = None
        self.continues_earlier_training = True
        self.record("rolled-back")

    # Checking that it is the expected training

    def _check_against(self, predecessor: TrainingRecord | None, *, is_same: bool) -> None:
        """Compare this call with the training that it continues (`is_same`) or replaces, if that was interrupted."""
        if predecessor is not None and not predecessor.finished:
            self._run_check.compare_with(self._call, predecessor)
        # This compares the settings with those of the interrupted predecessor above, and does nothing without one.
        # A replacing training does not resume, so it gets no warning.
        warning = "new settings apply to the rest of a resumed training, but have no effect on its optimizer or weights"
        if OPTIMIZER in self._rank.settings.allow_changed:
            warning = "new settings apply to the rest of a resumed training"
        self._run_check.compare_settings(self._call.settings, warning if is_same else "")

    def optimizers_built(self, built: Mapping[str, str], *, restored: bool, warns: bool) -> None:
        """Record the optimizers' settings, and compare them with the earlier ones if those are to be `restored`."""
        self._run_check.compare_settings(built if restored else {}, NO_EFFECT if warns else "")
        self.record("settings", settings=built)

    def give_way_to_unfinished_run(self, optimizer_settings: Mapping[str, str]) -> None:
        """Fail this new run if another run of its job file has left this training unfinished, so that one resumes."""
        if self._tracker is None or self._guard.disabled or self._rank.rank != 0:
            return  # one rank decides for the job, and only if it has identified the call
        self._run_check.give_way_to_unfinished_run(self._call, optimizer_settings)


def _wants_newest_state(call: Call, training: TrainingRecord) -> bool:
    """Return False if the script now asks for a particular checkpoint, which zrun then respects."""
    if call.requested is None:
        return True
    if call.requested == training.call.requested:  # it only names its starting point again
        return True

    # The script may have looked for the newest checkpoint itself. It can then have arrived at any of these:
    # - a signal handler's save, whose step may be beyond the one from which the job has since resumed;
    # - the last complete save;
    # - the last complete regular save, if it does not know the names of zrun's extra saves;
    # - the last save that was begun, even if it is incomplete.
    completed = _completed_saves(training)
    handler_saves = [entry for entry in completed if entry.get("after_stop")]
    regular = [entry for entry in completed if not entry.get("extra")]
    seemingly_newest = (*handler_saves, *completed[-1:], *regular[-1:], *training.checkpoints[-1:])
    return Path(call.requested).resolve() in {Path(entry["path"]).resolve() for entry in seemingly_newest}


def _newest_path(trainings: list[TrainingRecord]) -> str | None:
    paths: list[str] = [entry["path"] for training in trainings for entry in _completed_saves(training)]
    return paths[-1] if paths else None


def _completed_saves(training: TrainingRecord) -> list[Entry]:
    return [entry for entry in training.checkpoints if entry["event"] == "saved"]
