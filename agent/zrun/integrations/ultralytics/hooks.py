"""Records a script's Ultralytics trainings, and has the library resume the one that a fault has interrupted."""

import shlex
import sys
import weakref
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.risks import TRAINING_REPEATED
from zrun.core.guard import RestoreGuard
from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, ultralytics_calls
from zrun.formats.script_saves.ultralytics_calls import Call, describe_call, replay_calls
from zrun.integrations.ultralytics.decision import File, Progress, judge
from zrun.restart.inputs.edits import edits_of
from zrun.restart.script_saves import digest, hooks
from zrun.restart.script_saves.handover import Option
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import Risk, end_job
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_MODULE: Final = "ultralytics.engine.trainer"
_INEXACT: Final = (
    "Ultralytics resumes from its averaged weights, in half precision, and begins the order of its data again"
)


def install(patches: Patches, rank: RankContext) -> None:
    tracker = hooks.current()
    # The library takes the number of a node's devices for the size of the job, so it trains on one node only.
    if tracker is None or int(env.of_rank("GROUP_WORLD_SIZE") or 1) > 1:
        return
    trainings = _Trainings(rank, tracker)
    patches.around("BaseTrainer.check_resume", trainings.check_resume)
    patches.around("BaseTrainer.setup_model", trainings.set_up_model)
    patches.observe("BaseTrainer.save_model", trainings.follow_save)
    patches.observe("BaseTrainer.train", trainings.follow_training)


@dataclass(slots=True)
class _Training:
    key: str
    has_twin: bool
    """This process has made an equal call before."""
    resumed_by_zrun: Call | None = None
    is_recorded: bool = False


class _Trainings:
    """Wraps the methods of the library's trainers. All ranks decide alike, from the ledger of the earlier attempts."""

    def __init__(self, rank: RankContext, tracker: Tracker) -> None:
        self._rank = rank
        self._tracker = tracker
        self._earlier_calls = replay_calls(tracker.entries)
        self._by_trainer: weakref.WeakKeyDictionary[Any, _Training] = weakref.WeakKeyDictionary()
        self._seen_keys: set[str] = set()
        self._folders: dict[str, list[Path]] = {}
        """For the key of each training that this process has begun, its folders in all attempts."""
        self._guard = RestoreGuard("the resume of Ultralytics", rank.warn)
        self._guard.is_restoring = bool(self._earlier_calls)  # an error must not make the training start over

    # A trainer is created

    def check_resume(
        self, original: Callable[..., Any], trainer: Any, overrides: Mapping[str, Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Have the library replace the trainer's arguments by those in `last.pt`, if zrun resumes this call."""
        call = None
        if hooks.current() is not None and not self._guard.disabled:
            with self._guard, self._tracker.paused():
                key = self._identify(trainer)
                has_twin = key in self._seen_keys
                self._seen_keys.add(key)
                if not has_twin:
                    call = self._choose(key, is_told_to_resume=bool(trainer.args.resume))
                self._by_trainer[trainer] = _Training(key, has_twin, call)
        if call is None:
            return original(trainer, overrides, *args, **kwargs)

        if not trainer.args.resume:
            edits_of(self._rank).check_before_resume()
        trainer.args.resume = str(call.last)
        result = original(trainer, {**overrides, "name": call.folder.name}, *args, **kwargs)
        # A repeated launch names a new folder, and the checkpoint names the old place of one that has been moved.
        trainer.args.save_dir = str(call.folder)
        return result

    def _identify(self, trainer: Any) -> str:
        """Return the call's key. It does not depend on the order of the calls, since a restart may skip some."""
        if key := env.get(env.TRAINING_KEY):
            return key
        describe = partial(describe_call, type(trainer), vars(trainer.args))
        # In the keys of release 0.10.0, a number stands for an earlier training.
        old_key = describe({str(number): folders for number, folders in enumerate(self._folders.values())})
        return old_key if old_key in self._earlier_calls else describe(self._folders)

    def _choose(self, key: str, *, is_told_to_resume: bool) -> Call | None:
        """Return the call to continue. Otherwise say why the training begins again, or end a restart that is futile."""
        if self._rank.settings.resume == "never":
            return None
        call = self._earlier_calls.get(key)
        if call is None:
            if not is_told_to_resume:
                self._explain_other_call()
            return None

        progress = self._judge(call)
        if progress is Progress.RESUMABLE and not call.has_twin:
            return call
        if progress is Progress.RESUMABLE:
            if not is_told_to_resume:
                advice = "The script has made several equal calls of `train`, so give each a `name` of its own."
                self._report_start_over(call, f"{advice} To continue by hand, run `{_resume_command(call.last)}`.")
        elif progress is Progress.FINISHED:
            self._repeat_or_end(call)
        elif progress is Progress.CUT_OFF:
            self._advise_on_best(call)
        elif progress is Progress.LOST:
            self._report_start_over(call, f"{call.last} has been deleted or replaced since, so zrun cannot pass it.")
        return None

    def _judge(self, call: Call) -> Progress:
        return judge(call, reads.read_or_fail_attempt(call.last, partial(_examine, call)))

    @property
    def _interrupted_call(self) -> Call | None:
        call = next(reversed(self._earlier_calls.values()), None)
        return None if call is None or call.has_returned else call

    def _explain_other_call(self) -> None:
        call = self._interrupted_call
        if call is not None and self._judge(call) is Progress.RESUMABLE:
            advice = "zrun continues a training only when `train` gets the same arguments again, including its `name`."
            self._report_start_over(call, f"{advice} To continue it by hand, run `{_resume_command(call.last)}`.")

    def _repeat_or_end(self, call: Call) -> None:
        """End a restart that nobody has asked for, if the fault came after the last epoch."""
        interrupted = self._interrupted_call
        progress = None if interrupted is None else self._judge(interrupted)
        if interrupted is not None and progress is Progress.FINISHED and self._rank.is_fatal(TRAINING_REPEATED):
            weights = interrupted.last.parent
            what = f"Ultralytics had finished its last epoch, and has saved its weights in {weights}"
            validation = shlex.join(["yolo", "val", f"model={weights / 'best.pt'}"])
            hint = (
                f"run `{validation}` for the final validation. Whatever follows this training in a script has not run. "
                f"To train again from the first epoch, run `zrun resume {env.get(env.JOB)}`"
            )
            end_job(self._rank, TRAINING_REPEATED, what, hint)

        advice = f"This call equals that of the finished training in {call.folder}, and trains from the first epoch."
        if interrupted is not None and progress is Progress.RESUMABLE and not interrupted.has_twin:
            advice += f" The one in {interrupted.folder} resumes when the script reaches it."
        self._report_start_over(call, advice)

    def _advise_on_best(self, call: Call) -> None:
        best = call.last.with_name("best.pt")
        if self._rank.rank == 0 and reads.is_file(best) and file_types.is_complete(best):
            self._rank.warn(
                f"Ultralytics starts over, because the fault has cut off {call.last}. To continue from its best epoch "
                f"instead, run `zrun stop {env.get(env.JOB)}` and then `{_resume_command(best)}`, or name that file's "
                "copy if zrun has preserved one"
            )

    def _report_start_over(self, call: Call, advice: str) -> None:
        if self._tracker.resumption.awaits_load():
            self._tracker.resumption.not_resumed(call.last, advice)

    # It trains

    def set_up_model(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Return the checkpoint to continue from, or None. A trainer that does not come here is never resumed."""
        training = self._by_trainer.get(trainer)
        if training is None or self._guard.disabled:
            return original(trainer, *args, **kwargs)

        with self._guard, self._tracker.paused():
            self._begin(trainer, training)
        call = training.resumed_by_zrun
        # The library's callers build a model unless they know of the resume, and the trainer then loads nothing.
        if call is not None and isinstance(trainer.model, sys.modules["torch"].nn.Module):
            if (checkpoint := _load_into(trainer.model, call.last)) is not None:
                return checkpoint
            trainer.model = str(call.last)
        return original(trainer, *args, **kwargs)

    def _begin(self, trainer: Any, training: _Training) -> None:
        rank = self._rank
        last = Path(trainer.last)
        earlier_call = self._earlier_calls.get(training.key)
        folders = self._folders.setdefault(training.key, list(earlier_call.all_folders if earlier_call else ()))
        folders.append(Path(trainer.save_dir))
        training.is_recorded = rank.rank == 0
        training_of(rank).protection_reporter.is_library_loop = True
        handover = self._tracker.handover
        handover.option = handover.option or Option("resume", is_set=False)

        if training.resumed_by_zrun is None:
            old_digest = (
                digest.take_digest(last, self._tracker.paused) if training.is_recorded and reads.exists(last) else None
            )
            self._record(
                training, ultralytics_calls.BEGAN, last=str(last), found=old_digest, has_twin=training.has_twin
            )
        elif rank.rank == 0:
            rank.say(f"resuming Ultralytics from {last}")

        # The script, or `restart.args`, may also have asked the library to resume from one of this job's files.
        source = Path(trainer.args.resume).resolve() if trainer.resume else None
        if source is not None and (training.resumed_by_zrun is not None or source in self._tracker.earlier_files):
            self._tracker.resumed_inexactly(source)
            rank.report_risk(Risk.INEXACT_RESUME.value, _INEXACT, "a resume by hand does the same")

    def follow_save(self, trainer: Any, /, *_args: Any, **_kwargs: Any) -> Generator[None, Any, None]:
        training = self._by_trainer.get(trainer)
        if training is None or not training.is_recorded:
            return
        self._record(training, ultralytics_calls.SAVING, is_final=bool(trainer.stop))
        has_saved, error = yield
        # Some versions return False if they have declined to save weights that are not finite.
        if error is not None or has_saved is False:
            return
        if saved := digest.take_digest(Path(trainer.last), self._tracker.paused):
            self._record(training, ultralytics_calls.SAVED, digest=saved)

    def follow_training(self, trainer: Any, /, *_args: Any, **_kwargs: Any) -> Generator[None, Any, None]:
        _, error = yield
        if error is None and (training := self._by_trainer.get(trainer)) is not None:
            self._record(training, ultralytics_calls.RETURNED)

    def _record(self, training: _Training, event: str, **fields: Any) -> None:
        if training.is_recorded:
            with self._tracker.paused():
                self._tracker.ledger.append(event, key=training.key, **fields)


def _examine(call: Call) -> File:
    """Raises OSError."""
    if not reads.exists(call.last):
        return File.MISSING
    if call.digest and digest.matches(call.last, call.digest):
        return File.AS_SAVED
    if call.found and digest.matches(call.last, call.found):
        return File.AS_FOUND
    return File.OTHER if file_types.is_complete(call.last) else File.CUT_OFF


def _load_into(model: Any, path: Path) -> Any:
    """Load the saved weights into the caller's model, and return the checkpoint.

    The library would rebuild the model from its YAML file, which discards the script's changes. Returns None if the
    shapes differ because the trainer modifies the model later, as for distillation.
    """
    saved_model, checkpoint = sys.modules[_MODULE].load_checkpoint(str(path))
    weights = saved_model.state_dict()
    if _shapes(weights) != _shapes(model.state_dict()):
        return None
    model.load_state_dict(weights)
    return checkpoint


def _shapes(state: Mapping[str, Any]) -> dict[str, object]:
    return {name: getattr(value, "shape", None) for name, value in state.items()}


def _resume_command(checkpoint: Path) -> str:
    return shlex.join(["yolo", "train", "resume", f"model={checkpoint}"])
