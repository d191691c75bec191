"""Keeps `run.state`, the dict in which a Session's script stores its own values, such as the best loss.

The script may read it as soon as it has entered the Session, but the checkpoint is restored only when the loop begins.
So the values are filled in twice: on entry from a preview of the checkpoint, and then from the restore itself.
"""

from collections import deque
from typing import Any

from zrun.state.components.progress import Progress
from zrun.state.session.call_sites import CallSite, only_writes_state
from zrun.state.tensors.values import encode
from zrun.watch.rank.context import RankContext


class RunState:
    """Holds the dict as `values`. The Loop calls `preload_values` on entry, and `restore` when the loop begins.

    Both update the dict and the containers in it in place, because the script may already refer to them. If the restore
    has fallen back to an older save, the script may have seen wrong values, and that is reported.
    """

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self.values: dict[str, Any] = {}
        self.accessed = False
        """The script has asked for `values`."""
        self._previewed: Any = {}
        """The previewed values in their encoded form, which the script's later changes do not affect."""
        self.early_uses: set[CallSite] = set()
        """Where the script asked for `values` before the Session was entered."""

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

    def preload_values(self, progress: Progress | None) -> None:
        """Add the values that the job is expected to resume with."""
        if progress is not None:
            self._previewed = encode(progress.run_state, "run.state")
            _assign(self.values, self.values | progress.run_state, set())

    def assign(self, values: dict[str, Any]) -> None:
        """Replace the values, to undo the changes of code that has run a second time in a resumed epoch."""
        _assign(self.values, values, set())

    def restore(self, progress: Progress | None) -> None:
        """Replace the values by the restored ones, which already include what the script did before its loop.

        `progress` is None if nothing was restored, so that the job starts from its first step.
        """
        restored = progress.run_state if progress is not None else {}
        if self.accessed and encode(restored, "run.state") != self._previewed:
            self._context.report_risk(
                "run-state-replaced",
                f"the job resumed at step {progress.step if progress else 0}, but before the loop run.state held "
                "other values, because the newest saved state could not be read",
                "read run.state inside the loop, or restart the job",
            )

        if progress is not None:
            _assign(self.values, restored, set())
        else:
            # Any previewed values are those of a checkpoint that has not been loaded after all.
            for key in self._previewed:
                self.values.pop(key, None)


def _assign(target: Any, source: Any, used: set[int]) -> Any:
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
        items = [(key, _assign(target.get(key), value, used)) for key, value in source.items()]
        target.clear()
        for key, value in items:
            target[key] = value
    elif isinstance(target, (list, deque)) and type(target) is type(source):
        merged = [_assign(old, new, used) for old, new in zip(target, source, strict=False)]
        merged += list(source)[len(target) :]
        target.clear()
        target.extend(merged)
    elif isinstance(target, set) and isinstance(source, set):
        target.clear()
        target.update(source)
    else:
        return source
    return target
