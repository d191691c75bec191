"""Records a few steps with torch.profiler when the agent asks, for `zrun profile`.

The agent puts a *request* into the heartbeat block: a number that also encodes how many steps to record, or 0 for none.
The rank answers in a file, with "recording" and then "done", or else with "refused" or "failed".
"""

import _thread
import atexit
import contextlib
import json
import os
import resource
import signal
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.core.ipc import profiles
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.rank.context import RankContext

LONGEST_S: Final = 60.0
MOST_BYTES: Final = 1 << 30
"""The profiler holds every event in memory, so a recording ends once the process's peak has grown by this much."""
_END_SIGNAL: Final = signal.SIGRTMIN + 6
"""Has the main thread end a recording without waiting for the end of a step.

It is only simulated with `interrupt_main`, so it interrupts no system call.
"""
_START: Final = "profiler.profile.start"
_STOP: Final = "profiler.profile.stop"


def install(patches: Patches, rank: RankContext) -> None:
    folder = env.get(env.SPOOL_DIR) or env.get(env.ATTEMPT_DIR)
    if not folder:
        return
    profiler = Profiler(patches.module, rank, Path(folder))
    # Every hooked function but _STOP is a way for the script to open a profiler, to which zrun's must give way.
    special = {_START: profiler.script_starts, _STOP: profiler.script_stops}
    for target in patches.targets(Kind.WRAPPER):
        patches.around(target, special.get(target, profiler.give_way), optional=True)
    os.register_at_fork(after_in_child=profiler.after_fork)
    rank.step_listeners.append(profiler.end_step)
    rank.pollers.append(profiler.poll)
    rank.join_listeners.append(lambda: profiler.move_to(Path(env.get(env.SPOOL_DIR))))


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10  # from KiB


@dataclass(slots=True)
class _Recording:
    request: int
    profile: Any
    thread: int = field(default_factory=threading.get_ident)
    began_at: float = field(default_factory=time.monotonic)
    initial_peak_bytes: int = field(default_factory=_peak_bytes)
    steps: int = 0
    early_end_reason: str = ""
    """Why it has to end early, as another thread has found."""
    ended: threading.Event = field(default_factory=threading.Event)


class Profiler:
    """Starts torch's profiler at the end of a step, and stops it at the end of a later one.

    Only the thread that started torch's profiler can stop it, and a process can have only one. A recording ends in:

        _advance             once the requested steps are done
        _end_between_steps   once it is too long or large, as when an evaluation follows. `poll` finds that on zrun's
                             watcher thread, and sends _END_SIGNAL to the main thread.
        give_way             just before the script opens its own profiler. While that is open, requests are refused.
        _end_at_exit         when the script ends

    An error only fails the request.
    """

    def __init__(self, torch: Any, rank: RankContext, folder: Path) -> None:
        self._torch = torch
        self._rank = rank
        self._folder = folder
        self._guard = Guard("profiling", rank.warn)
        self._last_request = 0
        self._recording: _Recording | None = None
        self._scripts_profiles: weakref.WeakSet[Any] = weakref.WeakSet()
        self._switch_lock = threading.RLock()
        """Held while zrun starts or stops its profiler."""
        self._is_own_call = False
        """Set meanwhile, so that the hooks do not take zrun's own profiler for the script's."""
        # `hide_from_compiler` keeps torch.compile from tracing these functions.
        self._advance_hidden = dynamo.hide_from_compiler(self._guard.wrap(self._advance))
        self._end_hidden = dynamo.hide_from_compiler(self._guard.wrap(self._end))

    def move_to(self, folder: Path) -> None:
        self._folder = folder

    def end_step(self, _step: int) -> None:
        heartbeat = self._rank.heartbeat
        request = heartbeat.profile_asked() if heartbeat is not None else 0
        if request != self._last_request or self._recording is not None:
            self._advance_hidden(request)

    def _advance(self, request: int) -> None:
        """At the end of a step, begin a requested recording, or count the step and end the recording if it is full."""
        recording = self._recording
        if self._is_capturing_graph():
            return  # the profiler's calls to the device must not fall into the capture of a CUDA graph

        if recording is None:
            self._last_request = request
            if request:
                self._begin(request)
        elif recording.thread == threading.get_ident():
            # Only the steps of the thread that began the recording count, because no other thread could end it.
            recording.steps += 1
            if recording.steps >= profiles.steps_of(recording.request):
                self._end("")
            elif recording.early_end_reason:
                self._end(recording.early_end_reason)

    def _begin(self, request: int) -> None:
        with self._switching_phase("starting the profiler"):
            if self._script_is_profiling():
                self._answer(request, "refused", why="the script's own profiler is active")
            elif self._start_profiler(request):
                atexit.register(self._end_at_exit)
                if threading.current_thread() is threading.main_thread():
                    signal.signal(_END_SIGNAL, self._end_between_steps)
                self._answer(request, "recording")

    def _start_profiler(self, request: int) -> bool:
        """Start torch's profiler. If that fails, answer the request with the error, and return False."""
        torch = self._torch
        activities = [torch.profiler.ProfilerActivity.CPU]
        if torch.cuda.is_initialized():
            activities.append(torch.profiler.ProfilerActivity.CUDA)

        profile = None
        with self._answering_errors(request):
            profile = torch.profiler.profile(activities=activities)
            profile.__enter__()
            self._recording = _Recording(request, profile)
        if self._recording is None and profile is not None:
            with contextlib.suppress(Exception):  # it may have started halfway
                profile.__exit__(None, None, None)
        return self._recording is not None

    def _end(self, why: str) -> None:
        """Stop the recording, if this thread has one, and write its trace. `why` is empty unless it ends early."""
        recording = self._recording
        if recording is None or recording.thread != threading.get_ident():
            return
        self._recording = None
        if recording.ended.is_set():
            return  # the handler of _END_SIGNAL has interrupted the lines above, and has ended this recording

        with self._switching_phase("writing the profile"), self._answering_errors(recording.request):
            atexit.unregister(self._end_at_exit)
            seconds = time.monotonic() - recording.began_at
            try:
                recording.profile.__exit__(None, None, None)
                recording.profile.export_chrome_trace(str(profiles.trace_path(self._folder, self._rank.rank)))
            finally:
                recording.ended.set()
            self._answer(recording.request, "done", why=why, steps=recording.steps, seconds=seconds)

    def _end_at_exit(self) -> None:
        self._end_hidden("the script has ended")

    def _end_between_steps(self, *_: object) -> None:
        """Handle _END_SIGNAL. If the profiler cannot stop now, `poll` sends the signal again."""
        recording = self._recording
        # Stopping within a backward pass would not last: torch then restores the thread's state, profiler included.
        in_backward = self._torch._C._current_graph_task_id() != -1  # noqa: SLF001 - no public API
        if recording is not None and recording.early_end_reason and not (in_backward or self._is_capturing_graph()):
            self._end_hidden(recording.early_end_reason)

    def poll(self, at_boundary: bool) -> None:
        """Have the recording ended if it has reached a limit.

        Only the watcher thread's calls count. Those with `at_boundary` come from the training thread, between steps.
        """
        recording = self._recording
        if recording is None or at_boundary or self._rank.heartbeat is None:
            return
        if self._rank.heartbeat.profile_asked() != recording.request:
            recording.early_end_reason = "the request was withdrawn"
        elif time.monotonic() - recording.began_at > LONGEST_S:
            recording.early_end_reason = f"a recording lasts at most {LONGEST_S:g} s"
        elif _peak_bytes() - recording.initial_peak_bytes > MOST_BYTES:
            recording.early_end_reason = "the rank's memory grew too much"

        # The handler is missing if another thread than the main one trains. `_advance` then ends the recording.
        if recording.early_end_reason and signal.getsignal(_END_SIGNAL) == self._end_between_steps:
            _thread.interrupt_main(_END_SIGNAL)  # type: ignore[arg-type]  # a real-time signal has no name

    def after_fork(self) -> None:
        """Turn the recording off in a forked child. A loader's worker would otherwise collect events for ever."""
        recording = self._recording
        self._recording = None
        self._switch_lock = threading.RLock()
        if recording is not None:
            self._torch.autograd._enable_record_function(False)  # noqa: SLF001 - stopping would call into the device

    # The script's own profiler

    def give_way(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """End the recording before the script opens a profiler."""
        # The lock waits for another thread's start or stop. So `_is_own_call` can only be about this thread.
        with self._switch_lock:
            recording = None if self._is_own_call else self._recording
        if recording is not None:
            recording.early_end_reason = "the script has started its own profiler"
            self._end_hidden(recording.early_end_reason)
            # If the recording is another thread's, that call has done nothing. Wait until its own thread ends it.
            recording.ended.wait(LONGEST_S)
        return original(*args, **kwargs)

    def script_starts(self, original: Callable[..., Any], profile: Any, /) -> Any:
        result = self.give_way(original, profile)
        if not self._is_own_call:  # zrun's own start passes through this hook too
            self._scripts_profiles.add(profile)
        return result

    def script_stops(self, original: Callable[..., Any], profile: Any, /) -> Any:
        self._scripts_profiles.discard(profile)
        return original(profile)

    def _script_is_profiling(self) -> bool:
        """Return whether the script has a profiler of its own open.

        A profiler with a schedule counts from its start, although it records only in some steps.
        """
        autograd = self._torch.autograd
        on_any_thread = getattr(autograd.profiler, "_is_profiler_enabled", False)
        return bool(self._scripts_profiles or on_any_thread or autograd._profiler_enabled())  # noqa: SLF001

    # Helpers

    def _is_capturing_graph(self) -> bool:
        cuda = self._torch.cuda
        return bool(cuda.is_initialized() and cuda.is_current_stream_capturing())

    @contextlib.contextmanager
    def _switching_phase(self, name: str) -> Iterator[None]:
        """Surround a start or stop of zrun's profiler.

        Unless the script has ended, the pause is shown as a phase of its own, so that it is not taken for a hang.
        """
        heartbeat = None if self._rank.has_script_ended else self._rank.heartbeat
        previous_phase = self._rank.phase()
        with self._switch_lock, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            self._is_own_call = True
            if heartbeat is not None:
                heartbeat.enter_phase(Phase.OWN, name)
            try:
                yield
            finally:
                self._is_own_call = False
                if heartbeat is not None:
                    heartbeat.enter_phase(*previous_phase)

    def _answering_errors(self, request: int) -> Guard:
        """Return a guard that turns an error into the request's answer."""
        return Guard("torch's profiler", lambda warning: self._answer(request, "failed", why=warning))

    def _answer(self, request: int, state: str, **fields: object) -> None:
        path = profiles.answer_path(self._folder, self._rank.rank)
        with contextlib.suppress(OSError):  # the agent gives up waiting
            path.write_text(json.dumps({"request": request, "state": state, **fields}))
