"""Keeps `run.state`, the dict in which a Session's script stores its own values, such as the best loss.

The script may read it as soon as it has entered the Session, but the checkpoint is restored only when the loop begins.
So the values are filled in twice: on entry from a preview of the checkpoint, and then from the restore itself.

The script may hold one of its tensors in a variable, and change it in place, as in `counts += 1`. A restore must then
fill that tensor. But the script's initial tensor may also be a constant that it uses elsewhere, and that a step has
replaced in `run.state`. So a tensor of the script is filled only if the saved one had the same TensorOrigin.
"""

from collections import deque
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from zrun.core import env
from zrun.state.components.progress import Progress
from zrun.state.session.call_sites import CallSite, only_writes_state
from zrun.state.session.checked_dict import CheckedDict
from zrun.state.tensors.placement import HOST
from zrun.state.tensors.small_tensors import TensorOrigin, encode_with_tensors, origins, to_saved_device
from zrun.watch.objects.digests import is_dense
from zrun.watch.rank.context import RankContext


class RunState:
    """Holds the dict as `values`. The Loop calls `preload_values` on entry, and `restore` when the loop begins.

    Both update the dict and the containers in it in place, because the script may already refer to them. If the restore
    has fallen back to an older save, the script may have seen wrong values, and that is reported.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._checked = CheckedDict()
        self._checked.is_checked = bool(env.get(env.CHECKPOINT_DIR))  # without it, nothing is saved
        self.values: dict[str, Any] = self._checked
        self._own_tensors: Any = WeakIdKeyDictionary()
        """The tensors that a preview or a restore has created. They are always safe to fill."""
        self.accessed = False
        """The script has asked for `values`."""
        self._previewed_keys: list[str] = []
        self._previewed = encode_with_tensors({}, "run.state", HOST)
        """The previewed values in their encoded form, which the script's later changes do not affect."""
        self.early_uses: set[CallSite] = set()
        """Where the script asked for `values` before the Session was entered."""

    def replace(self, values: dict[str, Any]) -> None:
        """Carry out `run.state = values`. The script may go on to change that very dict, so it is not copied."""
        self._checked.check(dict(values))
        self.values = values

    def end_checks(self) -> None:
        """Call after the loop. A value that the script stores from then on may never be saved."""
        self._checked.is_checked = False

    def report_early_reads(self) -> None:
        """Report a risk if the script has read `run.state` before the Session was entered.

        Such a read cannot fetch the saved values on demand, because the preview is collective.
        """
        if not all(map(only_writes_state, self.early_uses)):
            self._context.report_risk(
                "inexact-resume",
                "run.state is read before run.epochs() restores it, so a resumed job gets the initial values there",
                "read it inside the loop, or use `with Session(…) as run:`",
            )

    def preload_values(self, progress: Progress | None, model_device: torch.device) -> None:
        """Add the values that the job is expected to resume with."""
        if progress is not None:
            self._previewed_keys = list(progress.run_state)
            self._previewed = encode_with_tensors(progress.run_state, "run.state", HOST)
            previewed = self._copy(progress.run_state, partial(to_saved_device, model_device=model_device))
            self._fill(self.values | previewed, TensorOrigin.SETUP)

    def copy(self) -> dict[str, Any]:
        """Return a deep copy of the values, for `assign`."""
        return self._copy(self.values, _clone)

    def assign(self, values: dict[str, Any]) -> None:
        """Replace the values, to undo the changes of code that has run a second time in a resumed epoch."""
        self._fill(values, TensorOrigin.PROLOGUE)

    def restore(self, progress: Progress | None, model_device: torch.device) -> None:
        """Replace the values by the restored ones, which already include what the script did before its loop.

        `progress` is None if nothing was restored, so that the job starts from its first step.
        """
        restored = progress.run_state if progress is not None else {}
        if self.accessed and encode_with_tensors(restored, "run.state", HOST) != self._previewed:
            self._context.report_risk(
                "run-state-replaced",
                f"the job resumed at step {progress.step if progress else 0}, but before the loop run.state held "
                "other values, because the newest saved state could not be read",
                "read run.state inside the loop, or restart the job",
            )

        if progress is not None:
            self._fill(self._copy(restored, partial(to_saved_device, model_device=model_device)), TensorOrigin.SETUP)
            progress.run_state = dict(self.values)  # it may be saved again at once, which must keep the devices
        else:
            # Any previewed values are those of a checkpoint that has not been loaded after all.
            for key in self._previewed_keys:
                self.values.pop(key, None)
            self._note_origin(TensorOrigin.SETUP)

    def prologue_ended(self) -> None:
        """Call before each epoch's first batch."""
        self._note_origin(TensorOrigin.PROLOGUE)

    def _note_origin(self, origin: TensorOrigin) -> None:
        for tensor in _tensors_in(self.values):
            origins.setdefault(tensor, origin)

    def _copy(self, values: dict[str, Any], copy_tensor: Callable[[torch.Tensor], torch.Tensor]) -> dict[str, Any]:
        copies = {id(tensor): copy_tensor(tensor) for tensor in _tensors_in(values)}
        for tensor in copies.values():
            self._own_tensors[tensor] = True
        return deepcopy(values, copies)

    def _fill(self, values: dict[str, Any], repeated: TensorOrigin) -> None:
        """Replace the values, after the code of the `repeated` TensorOrigin has run again."""

        def may_fill(target: torch.Tensor, source: torch.Tensor) -> bool:
            if not is_dense(target) or (target.shape, target.dtype) != (source.shape, source.dtype):
                return False
            if any(size > 1 and not stride for size, stride in zip(target.shape, target.stride(), strict=True)):
                return False  # `copy_` refuses an expanded tensor
            if target in self._own_tensors:
                return target.device == source.device
            return origins.get(source) is repeated or origins.get(source) is origins.get(target) is TensorOrigin.SETUP

        _assign(self.values, values, set(), may_fill)


def _clone(tensor: torch.Tensor) -> torch.Tensor:
    clone = tensor.detach().clone().requires_grad_(tensor.requires_grad and tensor.is_leaf)
    if tensor in origins:
        origins[clone] = origins[tensor]
    return clone


def _tensors_in(values: dict[str, Any]) -> list[torch.Tensor]:
    """Return the tensors in nested containers."""
    tensors = []
    seen: set[int] = set()
    waiting: list[Any] = [values]
    while waiting:
        value = waiting.pop()
        if issubclass(type(value), torch.Tensor):
            tensors.append(value)
        elif issubclass(type(value), (dict, list, tuple, deque)) and id(value) not in seen:
            seen.add(id(value))
            waiting += value.values() if isinstance(value, dict) else value
    return tensors


def _assign(target: Any, source: Any, used: set[int], may_fill: Callable[[torch.Tensor, torch.Tensor], bool]) -> Any:
    """Return a value with the content of `source`: `target`, refilled in place, or else `source` itself.

    `target` is refilled if it is the same kind of container, and so are the containers in it. After
    `losses = run.state["losses"]`, the script's list thus gets the saved items. `used` has the ids of earlier targets.
    """
    # After `state["a"] = state["b"] = []`, the save may have two different lists. Only the first can reuse the target.
    if target is source or id(target) in used:
        return source
    used.add(id(target))

    # The target may be of a subclass: the script's defaultdict stays one, even if the saved value is a plain dict.
    if isinstance(target, dict) and isinstance(source, dict) and isinstance(target, type(source)):
        items = [(key, _assign(target.get(key), value, used, may_fill)) for key, value in source.items()]
        target.clear()
        for key, value in items:
            target[key] = value
    elif isinstance(target, (list, deque, tuple)) and type(target) is type(source):
        merged = [_assign(old, new, used, may_fill) for old, new in zip(target, source, strict=False)]
        merged += list(source)[len(target) :]
        if isinstance(target, tuple):
            return tuple(merged) if type(target) is tuple else source
        target.clear()
        target.extend(merged)
    elif isinstance(target, set) and isinstance(source, set):
        target.clear()
        target.update(source)
    elif isinstance(target, torch.Tensor) and isinstance(source, torch.Tensor) and may_fill(target, source):
        with torch.inference_mode(target.is_inference()):
            target.detach().copy_(source.detach())
        origins.pop(target, None)
        if source in origins:
            origins[target] = origins[source]
    else:
        return source
    return target
