"""Has Megatron-LM save when zrun asks, and keeps those saves from deleting its own.

A *regular* save is one on Megatron's own schedule, and an *extra* save is one that zrun has asked for. An extra save is
written to a hidden folder, and renamed into `--save` once it is complete.

After each step, megatron.py calls `after_step` in the place of Megatron's `checkpoint_and_decide_exit`. That tells
`SaveRequests`, which calls `save` for the regular save. If an extra one is needed, `place`, `write` and `make_newest`
follow.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host.atomic_files import write_bytes
from zrun.core.storage import reads
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.saves.save_requests import SaveRequests
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.rank.script_handlers import script_owns_exit

_TRACKER_FILE: Final = "latest_checkpointed_iteration.txt"
_redirected: dict[str, str] = {}
"""During an extra save, this maps the path in `--save` to the hidden folder. Otherwise it is empty."""


def _folder_of(root: str, step: int) -> str:
    return f"{root}/iter_{step:07d}"


class MegatronSaves(StagedSaves):
    """Forces a save by calling Megatron's `save_checkpoint_and_time` with the arguments of the current step.

    It changes no argument to force or redirect a save, because the checkpoint would store it. The hooks of
    `install_checkpoints` redirect the paths instead. Megatron's *tracker file* names its newest checkpoint.

    The hidden folder gets its own tracker file, so `--save-retain-interval` finds no earlier checkpoint to delete.
    """

    def __init__(self, training: Any) -> None:
        self._training = training
        """Megatron's module with the training loop."""
        self._args = training.get_args()
        # `is_empty_async_queue` is defined in the same module as `maybe_finalize_async_save`, so look it up there.
        self._is_writer_idle = sys.modules[training.maybe_finalize_async_save.__module__].is_empty_async_queue
        # zrun asks for no saves without a `--save` folder, in a run that only evaluates, or in reinforcement learning,
        # which can be saved only between two rollouts.
        self.enabled = bool(self._args.save and not (self._args.skip_train or vars(self._args).get("perform_rl_step")))
        self.requests = SaveRequests(self, self._args.iteration, self._args.train_iters)
        self._saved_step = 0
        self._decide: Callable[..., bool] | None = None
        """Megatron's `checkpoint_and_decide_exit`, to be called with this step's `_arguments`."""
        self._arguments: dict[str, Any] = {}
        self._should_exit = False
        """Megatron's own decision in this step was to exit."""

    def after_step(self, decide: Callable[..., bool], arguments: dict[str, Any]) -> bool:
        """Return whether to exit. Megatron then closes its loggers and its background writer."""
        self._decide = decide
        self._arguments = arguments
        try:
            self.requests.step_done(arguments["iteration"])
        except SystemExit as stop:
            # After the save for a requested stop, `step_done` exits with code 0. Let Megatron end in its own way.
            if stop.code:
                raise
            return True
        except KeyboardInterrupt:
            if not script_owns_exit(current_rank()):  # the same after the save for Ctrl-C
                raise
            return True
        return self._should_exit

    def saved(self, arguments: dict[str, Any]) -> None:
        """Note a call of `save_checkpoint_and_time`."""
        # A non-persistent checkpoint is temporary. It postpones zrun's next timed save, but is not enough for a stop.
        if arguments.get("non_persistent_ckpt"):
            self.requests.saved_otherwise()
        else:
            self._saved_step = arguments["iteration"]

    def save(self, step: int, *, force: bool) -> str | None:
        """Let Megatron save if its schedule says so. Return the checkpoint's folder if this step has been saved.

        With `force`, save in any case, straight into `--save`. That is used only if `place` has returned None.
        """
        if force:
            self._force()
        elif self._decide is not None:
            self._should_exit = self._decide(**self._arguments)
        return _folder_of(self._args.save, step) if self._saved_step == step else None

    def _force(self) -> None:
        try:
            self._training.save_checkpoint_and_time(**self._arguments)
        except BaseException:
            self._resume_timers()
            raise

    def _resume_timers(self) -> None:
        """Put Megatron's timers back from saving to training after a failed save, or the next would fail an assert."""
        training = self._training
        timers = training.get_timers()
        for action in (
            timers("save-checkpoint", log_level=0).stop,
            timers("interval-time", log_level=0).start,
            lambda: training.get_energy_monitor().resume(),
            lambda: training.ft_integration.on_checkpointing_end(is_async_finalization=False),
        ):
            with suppress(Exception):  # the save has not got that far
                action()

    def place(self, step: int) -> Path | None:
        """Return the final folder of an extra save, or None if it cannot be written to a hidden folder first."""
        can_redirect = is_on("megatron-checkpoints") and not is_remote(self._args.save)
        return Path(_folder_of(self._args.save, step)) if can_redirect else None

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - `_arguments` has the step too
        """Write an extra save to `path`, which is inside the hidden folder, and wait until it is complete."""
        self.wait()  # a regular save that is still being written must finish before the paths are redirected
        _redirected[str(self._args.save)] = str(path.parent)
        try:
            self._force()
            self.wait()
        finally:
            _redirected.clear()

    def facts(self) -> dict[str, Any]:
        """Return what zrun stores with an extra save: the iteration of the last regular save, or 0."""
        root = self._args.save
        try:
            newest = int(Path(root, _TRACKER_FILE).read_text())
        except (OSError, ValueError):  # there is no tracker file, or it holds the word "release"
            newest = 0
        return {"regular": _regular_iteration(root, newest)}

    def make_newest(self, step: int) -> None:
        write_bytes(Path(self._args.save, _TRACKER_FILE), str(step).encode(), mode=0o666)

    def is_writing(self) -> bool:
        return not self._is_writer_idle()

    def wait(self) -> None:
        self._training.maybe_finalize_async_save(blocking=True)


def _regular_iteration(root: str, step: int) -> int:
    """Return the iteration that Megatron would mean by `step` if zrun had made no extra saves.

    That is `step` itself for a regular save. For an extra save, it is the last regular save before it, or else 0.
    """
    extras = extra_saves_of(current_rank())
    folder = _folder_of(root, step)
    facts = extras.facts_of(folder)
    if facts is None:  # zrun has never saved this step
        return step

    # The facts outlast a deleted extra save. If its folder exists again, Megatron has since made a regular save there.
    if folder not in extras and reads.exists(Path(folder)):
        return step
    return int(facts.get("regular", 0))


def install_checkpoints(patches: Patches, _rank: RankContext) -> None:
    """Hook the module that writes and deletes Megatron's checkpoints."""

    def locate(original: Callable[..., str], /, checkpoints_path: Any, *args: Any, **kwargs: Any) -> str:
        return original(_redirected.get(str(checkpoints_path), checkpoints_path), *args, **kwargs)

    def delete(original: Callable[..., Any], /, root: str, step: int, *args: Any, **kwargs: Any) -> Any:
        """Delete the previous regular save, where `--save-retain-interval` would delete an extra one.

        With regular saves at 100 and 200 and an extra one at 150, Megatron asks to delete 150. This deletes 100.
        """
        regular = _regular_iteration(root, step)
        if regular != step:
            # Megatron has checked only whether the extra save may go, so repeat its checks for the regular one.
            is_retained = regular % patches.module.get_args().save_retain_interval == 0
            if is_retained or reads.is_link(Path(_folder_of(root, regular))):
                return None
        return original(root, regular, *args, **kwargs)

    patches.around("get_checkpoint_name", locate)
    patches.around("get_checkpoint_tracker_filename", locate)
    patches.around("_async_delete_checkpoint_impl", delete)
