"""Reports the files that native code or another process reads or writes, which raises no Python audit event.

The *tracker* records the script's saves and loads, so that zrun can tell whether a restart has resumed. It learns of
most files through audit events. This module wraps `torch.save`, safetensors and `dcp.async_save` to report the rest.

While the tracker is paused, it ignores file events. `hooks.current()` then returns None, unlike
`hooks.installed_tracker()`.
"""

import io
import os
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.restart.inputs import hooks as input_hooks
from zrun.restart.script_saves import contents, hooks, room
from zrun.restart.script_saves.final_weights import FinalWeights
from zrun.restart.script_saves.recording.archives import Archives
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify import live_objects
from zrun.watch.process.file_events import FileEvent, Operation, path_of_file, real_path
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of

_Examine = Callable[[Any, contents.Trained], Holds]
_MAX_BUFFERS: Final = 4
"""How many saves into memory are examined between two steps. A script may serialize each of its results that way."""


def install_torch(patches: Patches, rank: RankContext) -> None:
    if (tracker := hooks.installed_tracker()) is not None:
        # `Archives` follows the zip files that the script opens, because it may save into one of their members.
        tracker.listeners.insert(0, rank.part(Archives).on_event)
    patches.around("save", partial(_save, ("obj", "f"), contents.contents_of), optional=True)


def install_safetensors(patches: Patches, _rank: RankContext) -> None:
    patches.around(
        "serialize_file", partial(_save, ("tensor_dict", "filename"), contents.contents_of_safetensors), optional=True
    )
    # Reads matter only while the script may still resume from an earlier checkpoint.
    if (tracker := hooks.current()) is not None and tracker.resumption.awaits_read:
        patches.replace("safe_open", _reporting_reads)


def install_dcp(patches: Patches, _rank: RankContext) -> None:
    if (tracker := hooks.installed_tracker()) is not None:
        patches.observe("async_save", partial(_async_save, tracker), tracker.guard)
        patches.observe("_save_state_dict", partial(_save_shards, tracker), tracker.guard)


def _save_shards(
    tracker: Tracker, /, state_dict: Any, storage_writer: Any, *_args: Any, **_kwargs: Any
) -> dynamo.Observation:
    """Observe a save of DCP, which runs at the `yield`, and tell the recorder what its shards hold."""
    folder = real_path(getattr(storage_writer, "path", None))
    if training_of(tracker.rank).uses_session:
        _, error = yield
        if error is None:
            holds = tracker.rank.part(FinalWeights).script_saved(state_dict, folder, contents.contents_of)
            if folder is not None and tracker.rank.rank == 0 and tracker.is_following_session:
                with tracker.paused(), suppress(OSError):
                    for shard in reads.glob(folder, "*.distcp"):
                        tracker.session_saves.saved(shard, Kind.STATE, holds)
        return
    if not tracker.is_tracking_thread or folder is None:
        return
    # DCP also saves objects that zrun cannot look into. So if nothing is found, the contents stay unknown.
    if state_parts := _find_state_parts(tracker, state_dict, contents.contents_of):
        tracker.recorder.contents_of_shards[folder] = state_parts
        yield
        tracker.recorder.contents_of_shards.pop(folder, None)


def _async_save(tracker: Tracker, /, *_args: Any, **kwargs: Any) -> Generator[None, Any, None]:
    """Observe a call of `dcp.async_save`, which runs at the `yield`, and tell the tracker when its save ends."""
    place = kwargs.get("checkpoint_id") or getattr(kwargs.get("storage_writer"), "path", None)
    folder = real_path(place)
    # Only a save to a local path is recorded. Any other, as to s3://bucket/run, runs unobserved.
    if not tracker.is_tracking_thread or folder is None or "://" in str(place):
        return
    with tracker.paused():
        save = tracker.recorder.begin_async_save(folder)
    if save is None:  # the recorder does not follow this save, as before the first step
        return

    def on_done(future: Any) -> None:
        with tracker.guard, tracker.paused():
            tracker.recorder.end_async_save(save, succeeded=not future.cancelled() and future.exception() is None)

    response, error = yield
    if error is None:
        # The call returns a future, or in newer versions of torch an object with one for the upload.
        getattr(response, "upload_completion", response).add_done_callback(on_done)
    else:
        tracker.recorder.end_async_save(save, succeeded=False)


def _save(names: tuple[str, str], examine: _Examine, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Report a save, and carry it out. `names` are the first two parameters of `original`: the value and the file."""
    arguments = dict(zip(names, args, strict=False)) | kwargs
    value, file = map(arguments.get, names)
    write = partial(original, *args, **kwargs)
    if isinstance(file, str | os.PathLike):
        # If the disk is full, zrun frees the space that it holds there, and the write is repeated.
        write = partial(room.retry_if_disk_full, write, file)
        input_hooks.note_saved(file)

    tracker = hooks.current()
    if tracker is None:
        return _save_untracked(write, value, file, examine)
    # The pause keeps the write's own file events from reporting this save a second time.
    with tracker.paused():
        with tracker.guard, reads.retrying_lookups():
            _report_save(tracker, value, file, examine)
        try:
            result = write()
        except BaseException:
            with tracker.guard:
                _report_failure(tracker, file)
            raise
        with tracker.guard:
            tracker.save_to_pass.check()
        if isinstance(file, io.BytesIO) and isinstance(value, dict):
            with tracker.guard:
                _note_buffer(tracker, value, file)
        return result


def _save_untracked(write: Callable[[], Any], value: object, file: object, examine: _Examine) -> Any:
    """Carry out a save that the tracker ignores, such as a Session's."""
    hooks.report_under_session(partial(_describe_write, value, file))
    if isinstance(file, str | os.PathLike):  # a stream was reported when it was opened
        hooks.report_to_session_saves(FileEvent(Operation.WRITE, os.fsdecode(file)))
    try:
        result = write()
    except BaseException:
        if (tracker := hooks.installed_tracker()) is not None and tracker.is_following_session:
            with tracker.guard, tracker.paused():
                _report_failure(tracker, file)
        raise
    _report_session_save(value, file, examine)
    return result


def _report_failure(tracker: Tracker, file: object) -> None:
    if (path := real_path(file)) is not None:
        for listener in tracker.failure_listeners:
            listener(path)


def _report_session_save(value: object, file: object, examine: _Examine) -> None:
    """Report a complete save of a Session's script. One into memory stores nothing."""
    tracker = hooks.installed_tracker()
    if tracker is None or tracker.is_paused or tracker.rank.is_forked_child or isinstance(file, io.BytesIO):
        return
    with tracker.guard:
        path = path_of_file(file)
        if path is not None and path.suffix == ".distcp":  # `_save_shards` reports DCP's save as a whole
            return
        holds = tracker.rank.part(FinalWeights).script_saved(value, path, examine)
        if path is not None and tracker.is_following_session:
            with tracker.paused():
                tracker.session_saves.saved(path, file_types.kind_of_value(value, path), holds)


def _describe_write(value: object, file: object) -> FileEvent | None:
    path = real_path(file) if isinstance(file, str | os.PathLike) else None
    return None if path is None else FileEvent(Operation.WRITE, path, kind=file_types.kind_of_value(value, path))


def _note_buffer(tracker: Tracker, value: object, buffer: io.BytesIO) -> None:
    """Remember what a save into memory holds. `Fabric.save` then copies it into a temporary file, and renames that."""
    buffers = tracker.recorder.buffers
    if len(buffers) < _MAX_BUFFERS:
        buffers.append((buffer.tell(), _find_state_parts(tracker, value, contents.contents_of)))


def _report_save(tracker: Tracker, value: object, file: object, examine: _Examine) -> None:
    """Tell the tracker that `value` is about to be written to `file`, which is a path or a stream."""
    path = path_of_file(file)
    # A stream without a path may be a member of a zip file that this thread has just created.
    archive = tracker.rank.part(Archives).find_for_stream(file) if path is None else None
    if archive is not None:
        path = archive.path
    if path is None:  # a buffer in memory, such as BytesIO
        return
    if path.suffix == ".distcp":  # DCP calls torch.save once for each tensor in such a file
        return

    state_parts = _find_state_parts(tracker, value, examine)

    # `kind` tells a possible checkpoint (STATE) from any other file.
    kind = file_types.kind_of_value(value, path)
    if archive is not None:
        # The event is about the whole zip file, so it also counts what the earlier members hold.
        state_parts = archive.add(state_parts)
        kind = Kind.STATE if state_parts else kind
    tracker.report(FileEvent(Operation.WRITE, path, kind=kind, state_parts=state_parts))


class _FinishedTraining:
    """What a framework has trained, once it has left its loop. The search is slow, so each training gets one."""

    def __init__(self, rank: RankContext) -> None:
        self._training = training_of(rank)
        self._step: int | None = None
        self._trained: contents.Trained | None = None

    def describe(self) -> contents.Trained | None:
        if self._step != self._training.step:
            self._step = self._training.step
            self._trained = contents.describe_trained(live_objects.optimizers())
        return self._trained


def _find_state_parts(tracker: Tracker, value: object, examine: _Examine) -> Holds | None:
    """Return whether the value has weights, an optimizer's state or both, or None if zrun knows no optimizer."""
    optimizers = optimizer_steps_of(tracker.rank).once_per_step_optimizers()
    if not optimizers and framework_steps_of(tracker.rank).has_begun and not training_of(tracker.rank).uses_framework:
        trained = tracker.rank.part(_FinishedTraining).describe()
        # An engine's optimizer may have other shapes than the weights, so the contents stay unknown if none is found.
        return None if trained is None else examine(value, trained) or None
    trained = contents.describe_trained(optimizers)
    return None if trained is None else examine(value, trained)


def _reporting_reads(original: Any) -> type:
    """Return a stand-in for safetensors' `safe_open` that reports each file as read."""

    @dynamo.hide_from_compiler
    def report(filename: Any) -> None:
        if isinstance(filename, str | os.PathLike):
            hooks.report(FileEvent(Operation.READ, os.fsdecode(filename)))

    class Proxy(type):
        """The native class cannot be subclassed, and a function would break annotations and isinstance."""

        @dynamo.never_compile_frame
        @calls_script
        def __call__(cls, filename: Any, *args: Any, **kwargs: Any) -> Any:
            report(filename)
            return original(filename, *args, **kwargs)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

    return Proxy("safe_open", (), {"__doc__": original.__doc__, "__module__": "safetensors"})
