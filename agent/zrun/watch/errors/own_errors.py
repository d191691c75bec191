"""Tells whether zrun's own code has raised an exception by mistake, and which setting would turn that code off.

The frames decide. An exception is zrun's if its innermost frame is, apart from frames of the standard library. But a
frame of zrun's may only have passed on a call of the script's, to a function that leaves no frame of its own. So in
doubt, an exception is not zrun's.
"""

import inspect
import sys
import traceback
from itertools import takewhile
from types import FrameType
from typing import Final

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.failure import OwnError
from zrun.core.diagnosis.script_errors import is_calling_script
from zrun.core.errors import ZrunError, message_of
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import ALL
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors import hook_frames, samples
from zrun.watch.rank.context import armed_rank

_NO_MISTAKES: Final = (OSError, MemoryError, RecursionError, StopIteration, Warning)
"""The errors of storage and memory, those of the script's own depth and warning filters, and the end of an iterator."""
_IMPORT_SYSTEM: Final = ("importlib", "_frozen_importlib", "_frozen_importlib_external")
_FETCHERS: Final = "torch.utils.data._utils.fetch"
_PEERS: Final = "zrun.watch.rank.consensus"
_ASKED_FOR: Final = (
    "zrun.state.session.",
    "zrun.state.data.loader.",
    "zrun.integrations.accelerate.",
    "zrun.integrations.hf.callback.",
    "zrun.integrations.lightning.callback.",
)
"""The modules that a script calls itself, so that `disable_hooks` does not turn them off."""
_READS: Final = "zrun.watch.steps.read"
"""The wrapper of a loader's reads and its listeners, which a Session needs too."""
_SNAPSHOTS: Final = "zrun.state.memory."


def describe(errors: list[BaseException]) -> OwnError | None:
    """Return where zrun has raised the root of a chain of exceptions, or None if that is no mistake of zrun's."""
    root = errors[0]
    if any(isinstance(error, ZrunError) for error in errors) or not is_own(root):
        return None
    # zrun may have handled the root, and then have called the script, which has raised an error of its own.
    frames = [frame for frame, _ in traceback.walk_tb(root.__traceback__)]
    if all(map(_is_zrun_or_python, frames)) and not is_own(errors[-1]):
        return None

    own_frames = _innermost_own_frames(root)
    frame, line = own_frames[0]
    modules = [frame.f_globals for frame, _ in own_frames]
    return OwnError(where=f"{_module_of(frame)}:{line}", switch=_find_switch(modules))


def is_own(error: BaseException) -> bool:
    """Return whether zrun's code has raised `error` by mistake."""
    if not isinstance(error, Exception) or isinstance(error, (ZrunError, *_NO_MISTAKES)):
        return False
    if device_error_code(message_of(error)) is not None or samples.is_from_dataset(error):
        return False

    modules = {_module_of(frame) for frame, _ in traceback.walk_tb(error.__traceback__)}
    # Below a fetcher, zrun's frames hand the loader's calls on to the script's dataset.
    if _FETCHERS in modules or (isinstance(error, RuntimeError) and _PEERS in modules):
        return False

    frames = [frame for frame, _ in _innermost_own_frames(error)]
    return bool(frames) and not is_calling_script(frames[0]) and not hook_frames.may_be_of_hooked_call(error)


def _innermost_own_frames(error: BaseException) -> list[tuple[FrameType, int]]:
    """Return zrun's frames below the last of the script or a library, with their lines, innermost first."""
    frames = reversed(list(traceback.walk_tb(error.__traceback__)))
    innermost = takewhile(lambda entry: _is_zrun_or_python(entry[0]), frames)
    return [(frame, line) for frame, line in innermost if _module_of(frame).startswith("zrun.")]


def _is_zrun_or_python(frame: FrameType) -> bool:
    """The import system does not count as Python's, because its errors are those of the imported library."""
    package = _module_of(frame).partition(".")[0]
    return package == "zrun" or (package in sys.stdlib_module_names and package not in _IMPORT_SYSTEM)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _find_switch(modules: list[dict[str, object]]) -> str | None:
    """Return the setting that turns off the least of zrun, and with which these modules do not call each other."""
    names = [str(module["__name__"]) for module in modules]
    layer = max(map(_layer_of, modules), key=list(Layer).index)
    rank = armed_rank()
    serves_session = layer is Layer.STATE or any(name.startswith(_READS) for name in names)
    is_of_session = serves_session and rank is not None and rank.has_flag(Flag.USES_SESSION)
    if is_of_session or any(f"{name}.".startswith(_ASKED_FOR) for name in names):
        return "checkpoint.memory_every=off" if any(name.startswith(_SNAPSHOTS) for name in names) else None

    if layer is not Layer.WATCH:
        return f"disable_hooks={layer.value}"
    # The first layer also has what every rank needs. Only its hooks can be turned off.
    return f"disable_hooks={ALL}" if any(name.startswith("zrun.core.hooks.") for name in names) else None


def _layer_of(module: dict[str, object]) -> Layer:
    """Return the layer of a module. That of a framework's adapter is the last of those that it imports from."""
    names = [str(module["__name__"])]
    if names[0].startswith("zrun.integrations."):
        names += [str(getattr(inspect.getmodule(value), "__name__", "")) for value in module.values()]
    used = [layer for layer in Layer if any(name.startswith(f"zrun.{layer.value}") for name in names)]
    return used[-1] if used else Layer.WATCH
