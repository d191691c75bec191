"""Gives a job one TensorBoard curve across restarts: one directory, without the steps that were rolled back."""

import hashlib
import inspect
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.host.private_files import make_folder
from zrun.core.storage import reads
from zrun.restart.trackers.run_ids import RunIds, trackers_dir
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_GENERATED: Final = re.compile(r"\bruns/[^/\d]+\d\d_\d\d-\d\d-\d\d_[^/]+$|/version_\d+(?=/|$)")
"""The part of a directory that is new in every process: Trainer's `runs/Jan01_12-00-00_host`, Lightning's `/version_3`.
"""
_FLUSH_S: Final = 5
"""Replaces the default of 120 s. A killed rank loses its buffered events, and their steps may not be repeated."""
_OTHER_UNIT: Final = 2
"""A logged step that is this far ahead of zrun's shows that the curve counts something else, such as tokens."""


def install(patches: Patches, rank: RankContext) -> None:
    if not env.get(env.RUN_DIR):
        return  # there is nowhere to remember anything for the next attempt
    observers = Observers(patches, rank)
    purger = _Purger(patches.module, rank)
    patches.around("SummaryWriter.__init__", _Writers(rank, observers.guard, purger).create)
    observers.observe("FileWriter.add_summary", before=purger.before_summary)


class _Writers:
    """Gives each SummaryWriter the earlier attempt's directory, in place of a newly generated one."""

    def __init__(self, rank: RankContext, guard: Guard, purger: "_Purger") -> None:
        self._rank = rank
        self._guard = guard
        self._purger = purger
        self._run_ids = RunIds("tensorboard", rank)
        """Remembers the directories from one attempt to the next, by their names without the generated part."""
        self._used_by_requested: dict[str, str] = {}
        """The directories of this attempt, because Trainer opens its directory several times."""

    def create(self, original: Callable[..., Any], writer: Any, /, *args: Any, **kwargs: Any) -> None:
        """Wrap `SummaryWriter.__init__`.

        Say that attempt 1 has written to `logs/version_3`, and attempt 2 requests `logs/version_4`. Both have the key
        `logs*`, under which attempt 2 finds the previous directory, and so it writes to `logs/version_3` too.
        """
        key = previous = None
        with self._guard:
            call = inspect.signature(original).bind(writer, *args, **kwargs)
            arguments = call.arguments
            requested = str(arguments.get("log_dir") or "")
            # Without a `log_dir`, SummaryWriter generates one from the time and its argument `comment`.
            is_generated = not requested or _GENERATED.search(requested)
            # A forked child of the rank keeps the directory that it asks for.
            if is_generated and not self._rank.is_forked_child:
                key = _GENERATED.sub("*", requested) or f"default:{arguments.get('comment', '')}"
                previous = self._used_by_requested.get(requested) or self._run_ids.previous(key)
                arguments["log_dir"] = previous or arguments.get("log_dir")

            arguments.setdefault("flush_secs", _FLUSH_S)
            if arguments.get("purge_step") is not None:  # the script hides its lost steps itself
                self._purger.enabled = False
            args = call.args[1:]
            kwargs = call.kwargs

        original(writer, *args, **kwargs)
        if key:
            with self._guard:
                self._run_ids.record(key, str(writer.log_dir), previous)
                if requested:
                    self._used_by_requested[requested] = str(writer.log_dir)
                if requested and "://" not in requested:  # the caller may write other files there
                    Path(requested).mkdir(parents=True, exist_ok=True)


class _Purger:
    """Writes a marker after a restart, with which TensorBoard's Python readers hide the points of the lost steps.

    TensorBoard's default loader drops overwritten points by itself. The marker hides all tags from one step on, but a
    script may count from 0 or 1, or count epochs or tokens. So each attempt records the largest *lead*, the logged step
    minus zrun's step. After a resume from step 100:

        lead -1 (the script counts from 0)   the marker hides the points from 100 on
        lead 0                               the marker hides the points from 101 on
        lead _OTHER_UNIT                     there is no marker, because it could hide valid points
    """

    def __init__(self, module: ModuleType, rank: RankContext) -> None:
        self.enabled = True
        self._module = module
        self._rank = rank
        self._largest_leads: dict[str, int] = {}

    def before_summary(self, writer: Any, _summary: Any, global_step: Any = None, *_: Any, **__: Any) -> None:
        rank = self._rank
        if not self.enabled or rank.heartbeat is None or global_step is None:
            return
        current_step = rank.heartbeat.step()
        directory = str(writer.get_logdir())
        if not current_step and not global_step:
            return  # hyperparameters, or an evaluation before training

        # The lost steps are known only if zrun restores the training itself. And only rank 0 may write a marker,
        # because the files of several ranks are read in any order. Otherwise _OTHER_UNIT rules out a marker here.
        may_purge = training_of(rank).has_restored and rank.rank == 0
        # The lead is clamped to the range from -1 to _OTHER_UNIT. So a curve that counts epochs has a lead of -1.
        lead = max(-1, min(int(global_step) - current_step, _OTHER_UNIT)) if may_purge else _OTHER_UNIT
        if directory not in self._largest_leads or lead > self._largest_leads[directory]:
            self._on_largest_lead(writer, directory, lead)

    def _on_largest_lead(self, writer: Any, directory: str, lead: int) -> None:
        """Store a new largest lead for later attempts. Before this attempt's first point, also write the marker."""
        # Each lead is stored as the suffix of an empty file, such as `tensorboard-DIGEST.-1`.
        name = f"tensorboard-{hashlib.sha256(ascii(directory).encode()).hexdigest()[:16]}"
        earlier_leads = [int(path.suffix[1:]) for path in reads.glob(trackers_dir(), f"{name}.*")]
        is_first_point = directory not in self._largest_leads
        # Without earlier leads, no attempt has written points to hide. A lead of _OTHER_UNIT rules a marker out.
        if is_first_point and earlier_leads and max(lead, *earlier_leads) < _OTHER_UNIT:
            last_valid_point = int(env.get(env.RESUME_STEP)) + max(earlier_leads)
            self._purge(writer, first_step=max(1, last_valid_point + 1))

        self._largest_leads[directory] = lead
        make_folder(trackers_dir())
        (trackers_dir() / f"{name}.{lead}").touch(0o600)

    def _purge(self, writer: Any, first_step: int) -> None:
        session_log = self._module.SessionLog
        for _ in range(2):  # the server ignores the first marker of a run
            writer.add_event(self._module.Event(session_log=session_log(status=session_log.START)), first_step)
