"""Reports the script's file operations to the tracker.

Python's audit events cover everything that is opened, renamed or deleted from Python, and the tracker subscribes to
them. Writers and readers in native code (torch.save, safetensors) are reported by native_files.py.

The *tracker* records the script's saves in the ledger, and protects earlier saves. This module also creates the
process's one tracker, and has the functions through which other code reaches it. They call it under `tracker.guard`,
which turns an error of zrun's into a warning, and `tracker.paused()`, which keeps zrun's own file operations from being
reported. An error leaves the operation unrecorded, so its lookups are retried.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.errors import UnreadableError
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag
from zrun.core.storage import reads
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import held_files, own_errors, refused_classes
from zrun.restart.script_saves.announcements.announcer import Announcer
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.script_saves.keeping.original_keeper import OriginalKeeper
from zrun.restart.script_saves.keeping.other_weights import OtherWeights
from zrun.restart.script_saves.keeping.replacement_keeper import ReplacementKeeper
from zrun.restart.script_saves.keeping.reserve import Reserve
from zrun.restart.script_saves.repeated_training import RepeatedTraining
from zrun.restart.script_saves.resolving import resolve
from zrun.restart.script_saves.rotation import RotationWarning
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.script_saves.tracking_guard import warn_of_earlier_end
from zrun.restart.verify.resume import Reload
from zrun.restart.verify.verification import verifier_of
from zrun.watch.errors import failed_writes
from zrun.watch.errors.report import exit_code_of
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation, real_path
from zrun.watch.rank.context import RankContext
from zrun.watch.script_hooks import script_hooks_of
from zrun.watch.steps.training import training_of

_SESSION_UNWATCHED: Final = (
    "this Session runs in a process that the script has started, so its steps and hangs are not watched. "
    "Remove the spawn, and pass --nproc-per-node to zrun"
)
_installed: list[Tracker] = []
_keepers: list[OriginalKeeper] = []
"""Holds the tracker's keeper of originals, in an automatic restart."""
_session_listeners: list[Callable[[FileEvent], object]] = []


def current() -> Tracker | None:
    """Return this process's tracker, or None while it is paused or off, as under a Session or in a loader worker."""
    return _installed[0] if _installed and _installed[0].is_tracking_thread else None


def installed_tracker() -> Tracker | None:
    """Return the tracker of this process, even while it is paused."""
    return _installed[0] if _installed else None


# Creating the tracker


def install(patches: Patches, rank: RankContext) -> None:
    try:
        _install(patches, rank)
    except UnreadableError as error:  # the storage has failed, so it is unknown what earlier attempts have saved
        if rank.is_spawned_worker:
            raise
        script_hooks_of(rank).fail_at_start(error)


def _install(patches: Patches, rank: RankContext) -> None:
    if not (folder := env.get(env.ATTEMPT_DIR)):
        return  # no agent has started this process
    node_dir = Path(folder).parent
    ledger = Ledger(node_dir, rank.attempt, rank.rank, rank.warn)
    tracker = Tracker(rank, ledger, Path(env.get(env.RUN_DIR) or node_dir))
    _installed[:] = [tracker]
    tracker.listeners.append(_remember_write)

    if rank.rank == 0:
        # It registers itself as a listener, and tells the agent of each complete save.
        Announcer(rank, tracker)
        rotation = RotationWarning(rank, ledger, tracker.entries, tracker.earlier_files)
        ledger.listeners.append(Guard("the check of the script's rotation", rank.warn).wrap(rotation.on_ledger_entry))
    rank.step_listeners.append(tracker.step_counted)
    training_of(rank).protection_reporter.pass_listeners.append(tracker.backward_counted)
    training_of(rank).update_listeners.append(tracker.before_update)
    rank.pollers.extend((tracker.recorder.open_save.poll, tracker.open_outputs.poll))

    _protect_earlier_files(rank, tracker)
    reserve = Reserve(tracker)
    tracker.listeners.append(reserve.on_event)
    tracker.session_saves.listeners.append(reserve.on_event)
    ledger.listeners.append(reserve.on_ledger_entry)
    rank.step_listeners.append(reserve.step_counted)

    # An extra save must hide zrun's own file operations from the tracker, and listen to those of the script.
    extras = extra_saves_of(rank)
    extras.pause_file_tracking = tracker.paused
    extras.file_listeners = tracker.listeners

    if not rank.is_spawned_worker:  # for a worker that the script has spawned, its rank has done this
        warn_of_earlier_end(rank, tracker.entries)
        script_hooks_of(rank).start_callbacks.append(lambda _: tracker.appends.report_standard_output())
        with Guard("the search for a save that was cut off", rank.warn):
            _repair_earlier_output(tracker)
            tracker.drop_destroyed_files()
            # If the previous attempt's set-up has failed because the output folder exists, this renames that folder.
            tracker.earlier_output_handler.set_aside()
    else:
        with Guard("the search for a destroyed checkpoint", rank.warn):
            tracker.drop_destroyed_files()
    file_stream.subscribe(patches, _on_event)


def _protect_earlier_files(rank: RankContext, tracker: Tracker) -> None:
    """Add the listeners that only a restart needs. They follow those that may refuse an operation or keep a save."""
    _keepers.clear()
    if rank.settings.late_error or rank.is_automatic_restart:
        keeper = OriginalKeeper(tracker)
        _keepers.append(keeper)
        tracker.listeners.append(keeper.on_event)
        tracker.ledger.listeners.append(keeper.on_ledger_entry)
        rank.step_listeners.append(keeper.step_counted)
        training_of(rank).protection_reporter.pass_listeners.append(keeper.backward_counted)
        rank.pollers.append(keeper.poll)
        if rank.settings.late_error:
            _guard_finished_training(tracker, keeper)
    if tracker.entries:
        other_weights = OtherWeights(tracker)
        verifier_of(rank).preserve_differing_saves(other_weights.preserve)
        tracker.listeners.append(other_weights.on_event)
        replacements = ReplacementKeeper(tracker)
        tracker.listeners.append(replacements.on_event)
        tracker.session_saves.listeners.append(replacements.on_event)
        tracker.failure_listeners.append(replacements.on_failed_write)
        tracker.ledger.listeners.append(replacements.on_ledger_entry)


def _guard_finished_training(tracker: Tracker, keeper: OriginalKeeper) -> None:
    repeated_training = RepeatedTraining(tracker.rank, tracker.entries, keeper)
    tracker.ledger.listeners.append(repeated_training.on_ledger_entry)

    def before_script(_arguments: list[str]) -> None:
        with tracker.guard, tracker.paused():
            tracker.resumption.held_paths.update(repeated_training.before_script())

    script_hooks_of(tracker.rank).prepare_callbacks.append(before_script)


def _remember_write(event: FileEvent) -> None:
    """Note the folder of each write, because the error of a write to an open file names no path."""
    if event.operation is Operation.WRITE:
        failed_writes.remember_folder(event.path.parent)


def _repair_earlier_output(tracker: Tracker) -> None:
    """Clear up what a killed attempt may have left half done. The `reads` helpers repeat a call after an I/O error."""
    # An output folder that zrun has renamed for the script's set-up may not have its name back yet.
    reads.read_or_fail_attempt("the job's earlier output", tracker.earlier_output_handler.restore_set_aside_folders)
    # An extra save may have left its hidden folder, and files of the script that it had moved out of the way.
    extra_saves_of(tracker.rank).take_over(tracker.entries)
    held_files.put_back_all(tracker.entries, tracker.rank.say)
    # The script's own save may have been cut off, and the script must not resume from it.
    reads.retry(tracker.handover.set_aside_unfinished)


# File operations


def report(event: FileEvent) -> None:
    """Pass on an operation that raises no audit event."""
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused(), reads.retrying_lookups():
            tracker.report(event)


def _on_event(event: FileEvent) -> None:
    if event.operation is Operation.LINK:  # a link is no save, but may take the place of an original
        if _keepers and _keepers[0].is_active:
            _report_to_keeper(partial(resolve, event))
        return
    if event.operation is Operation.COPY:  # the tracker sees its read and its write
        report_to_session_saves(event)
        return
    if (tracker := current()) is not None:
        # After these errors the operation itself fails, or another rank has just deleted the directory.
        with tracker.guard, tracker.paused(), reads.retrying_lookups(), suppress(FileNotFoundError, PermissionError):
            if (resolved := resolve(event)) is not None:
                tracker.report(resolved)
                return
    elif event.operation is Operation.MOVE or event.flags & os.O_TRUNC:
        report_under_session(partial(resolve, event))
    if _keepers and _keepers[0].is_active:
        _report_to_keeper(partial(resolve, event, with_code=True))
    if event.operation in {Operation.WRITE, Operation.MOVE} or event.is_removal:
        report_to_session_saves(event)


def report_to_session_saves(event: FileEvent) -> None:
    """Pass on a change by a Session's script. Call it last, because the file may move away."""
    tracker = installed_tracker()
    if tracker is not None and tracker.session_saves.paths and tracker.is_following_session:
        with tracker.paused():
            tracker.session_saves.on_event(event)


def _report_to_keeper(describe: Callable[[], FileEvent | None]) -> None:
    """Pass on what the tracker ignores: a Session's operations, and writes to Python files, such as saved settings."""
    tracker = _installed[0]
    if not (tracker.is_paused or tracker.guard.disabled or tracker.rank.is_forked_child):
        with tracker.guard, tracker.paused(), reads.retrying_lookups(), suppress(FileNotFoundError, PermissionError):
            if (event := describe()) is not None:
                _keepers[0].on_event(event)


def report_under_session(describe: Callable[[], FileEvent | None]) -> None:
    """A Session's script is not tracked, but the originals of the files that it replaces are kept."""
    for listener in _session_listeners:
        with file_stream.paused(), suppress(OSError):
            if (event := describe()) is not None:
                listener(event)
    if _keepers and _keepers[0].is_active and training_of(_installed[0].rank).uses_session:
        _report_to_keeper(describe)


# What other code tells or asks the tracker


def follow_session_writes(listener: Callable[[FileEvent], object]) -> None:
    """Call `listener` before a Session's script overwrites a file, or moves another over it. It replaces any other."""
    _session_listeners[:] = [listener]


def session_begins() -> None:
    """Call before a Session takes over. It counts the steps itself, so the ledger will have none."""
    if (tracker := current()) is not None:
        tracker.set_up_passed()
        with tracker.guard, tracker.paused():
            tracker.ledger.append("session")
        # In a worker that the script has spawned, the Session creates a RankContext of its own. So tell the tracker's
        # context that a Session counts the steps, and tell the agent to expect no steps in this heartbeat block.
        if tracker.rank.is_spawned_worker:
            training_of(tracker.rank).use_session()
            tracker.rank.raise_flag(Flag.REPLACED)
            if tracker.rank.rank == 0:
                tracker.rank.warn(_SESSION_UNWATCHED)


def workers_have_stepped() -> bool:
    """Return whether a worker that the script has started in this attempt has taken a step."""
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            return tracker.resumption.workers_have_stepped()
    return False


def refusal(error: BaseException | None) -> BaseException | None:
    """Call when the script ends, with its exception if any. Return an error to report in its place, or None.

    A restarted script may refuse to train because its output folder exists, or because it rejects the value that zrun
    has given its resume option. The returned error, a *refusal*, has zrun start the script again with the folder
    renamed, or with another value.
    """
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            tracker.save_to_pass.check()
            if replacement_error := _judge_end(tracker, error):
                return replacement_error.with_traceback(None if error is None else error.__traceback__)
    for keeper in _keepers:
        keeper.script_ended(has_failed=error is not None and bool(exit_code_of(error)))
    return None


def _judge_end(tracker: Tracker, error: BaseException | None) -> BaseException | None:
    """Return the refusal, if any. Otherwise record a failure after training began as the script's own bug."""
    resumption = tracker.resumption
    # The exception of sys.exit(0) is no failure.
    failure = error if error is not None and exit_code_of(error) else None

    # An earlier attempt has raised the same error after it had trained, so neither the folder nor the option causes it.
    if failure is not None and own_errors.is_recorded(tracker.entries, failure):
        # Recording it for this attempt too tells the next one that the resume option has worked.
        own_errors.record(tracker.ledger, failure, tracker.paused)
        tracker.earlier_output_handler.set_up_passed()
        return None

    if failure is not None and (explanation := refused_classes.explain(failure)):
        tracker.earlier_output_handler.set_up_passed()
        # The job may be able to go on without this save, as without an export.
        return tracker.handover.trial.refusal(failure, has_read=True) or explanation

    replacement_error = tracker.earlier_output_handler.script_ended(error, resumption) or resumption.script_ended(error)
    if replacement_error is not None:
        return replacement_error
    # A script that has trained has accepted both its folder and the option.
    if failure is not None and (resumption.has_taken_step or resumption.workers_have_stepped()):
        own_errors.record(tracker.ledger, failure, tracker.paused)
    return None


def expect_resume(checkpoint: str | Path, reload: Reload | None = None) -> None:
    """Call on every rank when zrun has chosen a checkpoint that the script or its framework wrote. See `Resume`."""
    if (tracker := current()) is not None and (path := real_path(checkpoint)):
        with tracker.guard, tracker.paused():
            tracker.resumption.schedule_resume_check(path, reload)
