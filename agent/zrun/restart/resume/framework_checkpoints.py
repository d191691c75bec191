"""Finds the newest complete checkpoint that a framework wrote for the same training in an earlier attempt.

Saves are recorded in the *ledger*, an append-only log in the run directory. So nothing is added to the user's folders,
other jobs' checkpoints are never picked up, and the output directory may change between attempts.

The file has two parts. `describe` identifies a call of `train()` or `fit()`, so that a later attempt can recognize it.
`FrameworkCheckpoints` records and chooses that call's checkpoints. The ledger's entry for a checkpoint has:

    path, step, stamp         where it is, its step, and the size and time of its last file
    samples                   the position in the data, for a resume with another global batch
    ranks, expendable_steps   the number of ranks, and how many steps may be lost to resume on another number
    flags                     the changed `training` and `requires_grad` flags, which zrun restores
    omitted, unsaved          the changed objects and tensors that the checkpoint lacks
    extra                     it is an extra save
    after_stop                zrun had `handed_over` a stop signal to the script's handler, which may save within a step
"""

import ast
import functools
import hashlib
import linecache
import time
import traceback
import uuid
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, NoReturn
from weakref import WeakKeyDictionary

import torch

from zrun.core import env
from zrun.core.compat import StrEnum
from zrun.core.diagnosis import user_code
from zrun.core.diagnosis.risks import ANOTHER_TRAINING, UNFINISHED_TRAINING, ResumeRiskError
from zrun.core.host.private_files import write_text
from zrun.core.ipc.heartbeat import Phase
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.redact import Redactor
from zrun.formats import other_runs
from zrun.formats.script_saves.ledger import Entry
from zrun.restart import sources
from zrun.restart.fixed_size import SizeTerms, has_fixed_size
from zrun.restart.resume import (
    call_matching,
    chooser,
    failed_loads,
    failed_restores,
    renamed_weights,
    settings,
    unfinished_runs,
)
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.chooser import Candidate, DefectCheck, Lack, Origin, Selection
from zrun.restart.resume.model_changes import FLAGS, NOT_RESTORED, ModelChanges
from zrun.restart.saves.save_interval import OtherSave
from zrun.restart.script_saves import hooks, staging
from zrun.restart.script_saves.announcements import FrameworkTerms, SaveTerms
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import Risk
from zrun.restart.verify.verification import verifier_of
from zrun.watch.errors.phases import in_phase
from zrun.watch.guard import Guard
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.sigterm import handed_over
from zrun.watch.steps.training import training_of

_USER_CODE: Final = user_code.UserCode(
    ours=tuple(map(user_code.folder, (Path(__file__).parents[2], Path(user_code.__file__).parents[1])))
)
_KILLED_WITHIN_S: Final = 60.0
_taken: WeakKeyDictionary[Tracker, set[str]] = WeakKeyDictionary()
"""The ids of the trainings that this attempt has begun."""


# Identifying a call


def describe(directory: object, model: Any, rates: object, requested: object, arguments: Mapping[str, Any]) -> Call:
    """Describe the `train()` or `fit()` call that is on the stack."""
    frames = [frame for frame, _ in traceback.walk_stack(None) if _USER_CODE.has(frame.f_code.co_filename)]
    site = " ".join(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" for frame in frames)

    lazy = torch.nn.parameter.UninitializedParameter
    shapes = [
        (name, tuple(parameter.shape))
        for name, parameter in model.named_parameters()
        if not isinstance(parameter, lazy)
    ]
    signature = _digest((shapes, rates))
    shapes_digest = _digest(shapes)
    in_loop = any(map(_in_loop, frames))

    secrets = Redactor(env.select(current_rank().settings.secrets).values())
    defining_settings = {
        name: value for name, value in settings.of_arguments(arguments).items() if not secrets.finds(value)
    }
    defining_settings[settings.SHAPES] = shapes_digest
    return Call(
        directory=str(directory),
        site=site,
        signature=signature,
        requested=str(requested) if requested else None,
        in_loop=in_loop,
        settings=defining_settings,
        seed=torch.initial_seed(),
        lines=_digest_lines(frames),
    )


def _digest(description: object) -> str:
    return hashlib.sha256(repr(description).encode()).hexdigest()[:16]


def _digest_lines(frames: Iterable[FrameType]) -> str:
    """Identify lines by their text, and equal ones in a file by their order and number. "" if a source is missing."""
    described = []
    for frame in frames:
        file = frame.f_code.co_filename
        lines = [line.strip() for line in linecache.getlines(file)]
        if not 0 < frame.f_lineno <= len(lines):
            return ""
        text = lines[frame.f_lineno - 1]
        described.append((Path(file).name, text, lines[: frame.f_lineno].count(text), lines.count(text)))
    return _digest(described)


def _in_loop(frame: FrameType) -> bool:
    """Return whether the call that `frame` is making stands inside a loop.

    A comprehension among the call's arguments is no loop around it. Python 3.10 has no columns to tell that.
    """
    kinds = (ast.For, ast.While, ast.ListComp, ast.DictComp, ast.GeneratorExp)
    positions: Iterable[tuple[Any, ...]] = getattr(frame.f_code, "co_positions", tuple)()
    # There is one position for each two bytes of bytecode: its first and last line, and its first and last column.
    _, line, _, column = next(islice(positions, frame.f_lasti // 2, None), (None,) * 4)
    call_end = (line or frame.f_lineno, column or 0)

    nodes = ast.walk(ast.parse("".join(linecache.getlines(frame.f_code.co_filename))))
    loops = (node for node in nodes if isinstance(node, kinds))
    return any((loop.lineno, 0) <= call_end <= (loop.end_lineno or 0, loop.end_col_offset or 0) for loop in loops)


# The checkpoints of a call


class Format(NamedTuple):
    """Says how to list and check the checkpoints of one framework."""

    framework: str
    to_candidate: Callable[[Path], Candidate]
    find_defect: DefectCheck
    is_usable: Callable[[Path], bool] = lambda _: False
    """Says whether a checkpoint with a defect can still be loaded, because it only lacks the files of some ranks."""
    lacks: Lack = Lack.NOTHING
    last_file: str = ""
    """The file that a save writes last, relative to the checkpoint."""


class TrainingMatch(StrEnum):
    """How a training relates to earlier attempts, and to the one whose state zrun has saved."""

    CONTINUES = "continues"
    """An earlier attempt began it, and the script asks only for its newest state."""
    BEGINS = "begins"
    """The training is new, or the script asks for another starting point."""
    REPEATS = "repeats"
    """An earlier attempt began it too, but the saved one comes later, and may still be resumed."""
    PRECEDES = "precedes"
    """The training is new, and the saved one may still be resumed later in this attempt."""
    ABANDONS = "abandons"
    """The training replaces the saved one, and nothing else is going to report that."""


def _is_newest(requested: str | None, training: call_matching.TrainingRecord) -> bool:
    """Whether the script has looked for the newest checkpoint itself, which need not be complete."""
    saved = [entry for entry in training.checkpoints if entry["event"] == "saved"]
    # A signal handler's save may be ahead of the step from which the job has resumed, and so still look the newest.
    handler_saves = [entry for entry in saved if entry.get("after_stop")]
    regular = [entry for entry in saved if not entry.get("extra")]  # the script may know only its own file names
    entries = (*handler_saves, *saved[-1:], *regular[-1:], *training.checkpoints[-1:])
    newest = {Path(entry["path"]).resolve() for entry in entries}
    return requested is not None and Path(requested).resolve() in newest


class FrameworkCheckpoints:
    """The checkpoints that a framework writes in one `train()` or `fit()` call, and wrote for it in earlier attempts.

    The `leader` is the framework's rank 0. It matches the `call` to an earlier attempt's, records the saves, and
    proposes a checkpoint to `choose_source`. Without zrun it records nothing and finds nothing.

    A call goes through `propose`, then `resume_from` or `resume_elsewhere`, then `track_model`. It is inside `saving`
    for each checkpoint, and ends with `finish` and `close`. A checkpoint's *stamp* is the size and time of its last
    file, which show whether it has been replaced.
    """

    def __init__(self, call: Callable[[], Call], checkpoints: Format, *, leader: bool) -> None:
        self.continues = False
        """On the leader: an earlier attempt began this training, and the script asks only for its newest state."""
        self.omitted: Callable[[], list[str]] = list
        """Returns the models and buffered tensors that have changed, and that the framework does not save."""
        self.locate: Callable[[], dict[str, Any] | None] | None = None
        """Returns the position in samples, which the ledger keeps beside each save."""
        self.on_failure: Callable[[Exception], None] | None = None
        """Gets the error with which the call ends."""
        self.starting_points: set[Path] = set()
        """On the leader: the checkpoints that the script has asked for, in the first attempt and in this one."""

        self._rank = current_rank()
        self._guard = Guard("automatic resume", self._rank.warn)
        self._extras = extra_saves_of(self._rank)
        self._regular: tuple[str, int, list[int] | None] | None = None
        """The path, the step and the previous stamp of the newest regular save, until it is known to be complete."""

        if (tracker := hooks.current()) is not None:
            # If zrun has renamed the output folder for the script's set-up, this moves its files back.
            tracker.set_up_passed()
        self._tracker = tracker if leader and not handed_over(self._rank) else None
        """Gives access to the ledger. It is set only on the leader, so a test for None means "not the leader"."""
        self.format = checkpoints
        self.id = uuid.uuid4().hex

        self._newest_earlier_path: str | None = None
        """An earlier attempt's newest checkpoint, which the warning names if this call starts over."""
        self._entries: dict[Path, Entry] = {}
        """On the leader: this training's checkpoints that nobody has replaced, newest first."""
        self._step_of_save: dict[Path, int] = {}
        """On the leader: the job's step at each save of this attempt."""
        self._saved_at: dict[Path, float] = {}
        """On the leader: the monotonic time at which each of them ended."""
        self._settings: Mapping[str, str] = {}
        """On the leader: the settings of the interrupted training that this one continues or replaces."""

        self._chosen: Entry | None = None
        """The ledger's entry for the checkpoint that the framework is to load."""
        self._is_loading = False
        """True from the choice until the loop starts. An error in that time is blamed on the chosen checkpoint."""
        self._has_chosen_source = False
        """The source was chosen through this object, and not by ZrunCallback."""
        self._was_finished = False
        self._auto_resume_mark: Path | None = None
        """A marker file, set if zrun has continued an old run without `--resume`. The training must be the same."""
        self._model: ModelChanges | None = None
        self._model_guard = Guard("tracking of module flags", self._rank.warn)
        self._verifier = verifier_of(self._rank)
        self._verifier.use_model(None)  # the previous training may have ended with an exception

        if self._tracker is not None:
            with self._guard:
                self._begin(self._tracker, call())

    @property
    def paths(self) -> list[Path]:
        return list(self._entries)

    # Matching the call to an earlier training

    def _begin(self, tracker: Tracker, call: Call) -> None:
        """On the leader: find the earlier training that `call` continues, take over its checkpoints, and record it."""
        begun_ids = _taken.setdefault(tracker, set())
        self._auto_resume_mark = _consume_mark(RunFolder(Path(env.get(env.RUN_DIR))).unasked)
        earlier = call_matching.replay(tracker.entries, self._rank.rank)
        call = call_matching.follow_edits(call, earlier)
        self._call = call
        same_training, possible_trainings = call_matching.match(call, earlier, begun_ids)

        # Even without a match, the call has a predecessor if an interrupted training was made by the same line.
        if (
            predecessor := same_training or call_matching.replaced(call, earlier, begun_ids)
        ) is not None and not predecessor.finished:
            self._settings = predecessor.settings
            if self._auto_resume_mark and not call_matching.is_same_folder(call, predecessor.call, time.time()):
                self._refuse(
                    self._auto_resume_mark, f"the output folder was {predecessor.call.directory}, not {call.directory}"
                )
        warning = "new settings apply to the rest of a resumed training, but have no effect on its optimizer or weights"
        self._compare_settings(call.settings, warning if same_training else "")

        if same_training is not None:
            self.id = same_training.id
            self._was_finished = same_training.finished
            # A script that asks for the same checkpoint as before only names its starting point, so the job's newer
            # checkpoints apply. If it now asks for another, and not the newest, zrun respects that and offers none.
            self.continues = call.requested in {None, same_training.call.requested} or _is_newest(
                call.requested, same_training
            )
            if self.continues:
                for entry in filter(self._is_unchanged, reversed(same_training.checkpoints)):
                    self._entries.setdefault(Path(entry["path"]), entry)

        records = [same_training] if same_training else possible_trainings
        completed_saves = [entry for record in records for entry in record.checkpoints if entry["event"] == "saved"]
        if completed_saves and call.requested is None:
            self._newest_earlier_path = completed_saves[-1]["path"]

        self._record("training", call=asdict(call))
        begun_ids.add(self.id)
        self._extras.training = self.id
        starts = (call.requested, same_training.started_from if same_training else None)
        self.starting_points = {Path(path).resolve() for path in starts if path}
        # The code that tells the agent of each save asks `_judge` which checkpoint a restart would use.
        self._rank.part(FrameworkTerms).judge = self._judge
        sources.writes_to(Path(call.directory))

    def _compare_settings(self, now: Mapping[str, str], warning: str) -> None:
        """Warn if the settings differ from those of the interrupted training.

        If zrun has continued this run without `--resume`, a difference shows that guess to be wrong, and ends the job.
        """
        if not (edits := settings.differences(self._settings, now)):
            return
        if self._auto_resume_mark:
            self._refuse(self._auto_resume_mark, edits)
        if warning:
            self._rank.warn(f"{warning}: {edits}")

    def _refuse(self, mark: Path, edits: str) -> NoReturn:
        """Fail the run, so that its command starts a new one. The ranks are killed, so none saves untrained state."""
        write_text(mark, edits)
        problem = f"this is another training than the one that was interrupted: {edits}"
        hint = "The same command now starts a new run. To continue the old one, add --resume."
        self._end_job(ANOTHER_TRAINING, problem, hint)

    def _give_way_to_unfinished_run(self, optimizer_settings: Mapping[str, str]) -> None:
        """Fail a job file's new run if it is about to repeat an interrupted training. Its launch then resumes that."""
        if self._tracker is None or self._guard.disabled or self._rank.rank != 0:
            return
        folder = RunFolder(Path(env.get(env.RUN_DIR)))
        if job := unfinished_runs.find_run_of(self._call, optimizer_settings, folder):
            other_runs.write_match(folder, job)
            what = f"this is the training that {job} has not finished, with the same output folder"
            hint = f"Launch again with --resume={job} to continue it, or with --fresh to start over."
            self._end_job(UNFINISHED_TRAINING, what, hint)

    def _end_job(self, risk: str, what: str, hint: str) -> NoReturn:
        self._rank.report_risk(risk, what, hint)
        time.sleep(_KILLED_WITHIN_S)
        raise ResumeRiskError(what, hint)  # no coordinator has answered

    def optimizers_built(self, built: Mapping[str, str], *, restored: bool) -> None:
        """Record the optimizers' settings, and compare them with the earlier ones if those are to be `restored`."""
        self._compare_settings(built if restored else {}, "new optimizer settings have no effect on a resumed training")
        self._record("settings", settings=built)

    def match(self, saved_id: str | None) -> TrainingMatch | None:
        """On the leader: relate this call to the training `saved_id`, to which zrun's newest own state belongs.

        Say that a script trains A and then B, and that the state is B's. After a restart, the result is:

            for the call of A                                  REPEATS
            for the call of B                                  CONTINUES
            for a new call on another line, before B           PRECEDES, if B is unfinished
            for a call on B's line that trains another model   ABANDONS, if B is unfinished and in no loop
            for a new call after that of B                     BEGINS

        Returns None if this call could not be identified.
        """
        if self._tracker is None or self._guard.disabled:
            return None
        begun_ids = _taken[self._tracker]
        earlier = {training.id: training for training in call_matching.replay(self._tracker.entries, self._rank.rank)}
        # This is None if there is no state, or if this attempt has reached its training, in this call or before.
        state_owner = earlier.get(saved_id or "") if saved_id not in begun_ids else None
        call = self._call

        if state_owner is None:
            return TrainingMatch.CONTINUES if self.continues else TrainingMatch.BEGINS
        if self.id in earlier:
            return TrainingMatch.REPEATS

        if state_owner.finished:
            # This may be the next stage, or else the same training after an edit that has hidden that.
            is_first_call = begun_ids.isdisjoint(earlier)
            is_alike = (call.directory, call.signature) == (state_owner.call.directory, state_owner.call.signature)
            return TrainingMatch.ABANDONS if is_first_call and is_alike and not call.in_loop else TrainingMatch.BEGINS
        # The same line, outside a loop, cannot be reached again.
        if call.site != state_owner.call.site or call.in_loop:
            return TrainingMatch.PRECEDES
        # If an earlier checkpoint goes unused, `resume_from` reports that, so ABANDONS would report the loss twice.
        return TrainingMatch.BEGINS if self._newest_earlier_path else TrainingMatch.ABANDONS

    # Listing and judging the checkpoints

    def select(self, state: Candidate | None = None, *, without: Container[Path] = ()) -> Selection:
        """On the leader: choose among this training's checkpoints, and zrun's own `state`. Raises OSError."""
        if self._tracker is None:
            return Selection(None)
        with self._tracker.paused():
            candidates = [self._candidate(path) for path in self._entries if path not in without]
            return chooser.select(candidates if state is None else [state, *candidates], (), self._inspect)

    def _select_in_training(self) -> Selection:
        """A checkpoint that cannot be read just now replaces nothing, and is not promised."""
        try:
            return self.select()
        except OSError:
            return Selection(None)

    def _select_for_resume(self, state: Candidate | None, without: Container[Path] = ()) -> Selection:
        return reads.insist(f"{self.format.framework}'s checkpoint", lambda: self.select(state, without=without))

    def _candidate(self, path: Path) -> Candidate:
        entry = self._entries[path]
        step = entry.get("step") or self.format.to_candidate(path).step
        lossy = any(map(entry.get, ("unsaved", "omitted", "after_stop")))
        return Candidate(path, step, Origin.JOB, entry["attempt"], lossy=lossy)

    def _inspect(self, candidate: Candidate) -> Candidate:
        checkpoint = chooser.inspected(self.format.find_defect, candidate)
        if checkpoint.defect:
            with suppress(*reads.ABSENT):
                return replace(checkpoint, lacks=Lack.RANKS) if self.format.is_usable(checkpoint.path) else checkpoint
        return replace(checkpoint, lacks=self.format.lacks)

    def newest_step(self) -> int:
        """On the leader: the step of `newest_save`, or 0."""
        save = self.newest_save()
        return 0 if save is None else save.step

    def newest_save(self) -> OtherSave | None:
        """On the leader: the newest usable checkpoint, or None if it cannot replace one of zrun's.

        It cannot if it lacks a part of the trained state, or if it loads only on the present number of ranks.
        """
        chosen = self._select_in_training()
        if chosen.path is None or self._candidate(chosen.path).lossy or self._has_fixed_size(chosen.path):
            return None
        return OtherSave(chosen.step, self._saved_at.get(chosen.path))

    def _has_fixed_size(self, path: Path) -> bool:
        with self._extras.untracked():
            return has_fixed_size(path)

    def _judge(self, step: int) -> tuple[Path, SaveTerms] | None:
        """Return the checkpoint saved after the job's `step`, and how a restart would use it, if it would."""
        chosen = self._select_in_training()
        if chosen.path is None or self._rank.settings.resume == "never" or self._step_of_save.get(chosen.path) != step:
            return None
        candidate = replace(self._candidate(chosen.path), lacks=chosen.lacks)
        lacks = "a part of the trained state" if candidate.lossy else str(chosen.lacks)
        terms = SaveTerms(how=f"which {self.format.framework} loads", lacks=lacks, lead=chooser.lead_needed(candidate))
        return chosen.path, terms

    def is_visible(self, path: str) -> bool:
        return self._stamp_for_resume(path) is not None

    def find_entry(self, path: str) -> Entry:
        """On the leader: return what was recorded with a checkpoint of this training."""
        return self._entries.get(Path(path), {})

    def report_omissions(self, path: str) -> None:
        """Report the objects that had changed by the time of this checkpoint, and that it does not hold."""
        if omitted := self._entries.get(Path(path), {}).get("omitted"):
            self._rank.report_risk(
                NOT_RESTORED,
                f"the framework's checkpoint lacks objects that change during training: {', '.join(omitted)}",
                "zrun's own state holds them, but none was left. Set checkpoint.every to a shorter interval.",
            )

    def roll_back(self) -> None:
        """On the leader: the job goes back to an earlier step, so this training's checkpoints no longer count."""
        self._entries = {}
        self._newest_earlier_path = None
        self.continues = True
        self._record("rolled-back")

    def resume_elsewhere(self) -> None:
        """Note that zrun's own state is restored. Call it in the place of `resume_from`."""
        self._has_chosen_source = True

    def _is_unchanged(self, entry: Entry) -> bool:
        """Return whether the entry's path still holds the checkpoint that this save has written.

        A `saving` entry has the stamp from before a save whose end was not recorded.
        """
        stamp = self._stamp_for_resume(entry["path"])
        if entry["event"] == "saved":
            return stamp is not None and stamp == entry["stamp"]
        return stamp not in (None, entry["stamp"])

    def _stamp(self, path: str) -> list[int] | None:
        try:
            return reads.retry(lambda: self._read_stamp(path))
        except OSError:
            return None

    def _stamp_for_resume(self, path: str) -> list[int] | None:
        return reads.insist(path, lambda: self._read_stamp(path))

    def _read_stamp(self, path: str) -> list[int] | None:
        status = reads.find_status(Path(path, self.format.last_file))
        if status is None:
            return None
        return [status.st_size, status.st_mtime_ns]

    # Resuming

    def propose(self, state: Candidate | None) -> tuple[Entry | None, str] | None:
        """Return what the leader would resume from:

            (entry, reason)   the framework's checkpoint with this ledger entry
            (None, reason)    zrun's own `state` if one was passed, and otherwise nothing
            None              no proposal, because this is not the leader, or after an error

        `choose_source` sends that to all ranks, and drops a checkpoint unless it `is_visible` to each. It then calls
        `resume_elsewhere` if zrun's state is used, and otherwise `resume_from`.
        """
        if self._tracker is None:
            return None
        return self._guard.wrap(self._propose)(state)

    def _propose(self, state: Candidate | None) -> tuple[Entry | None, str]:
        """Select the best source, and select again if that needs another number of ranks or has just failed."""
        assert self._tracker is not None
        chosen = self._select_for_resume(state)
        misfits = set(filter(self._needs_other_size, self._entries))
        if chosen.path in misfits:
            chosen = self._replace_misfit(chosen, self._select_for_resume(state, without=misfits))
        if state is not None and chosen.path == state.path:
            chosen = self._avoid_failed_state(self._tracker, state, misfits) or chosen

        failed = failed_loads.of_last_attempt(self._tracker.entries, self._rank.attempt)
        failed = {path: error for path, error in failed.items() if path not in misfits}
        if chosen.path in failed:
            other = self._select_for_resume(state, without={*failed, *misfits})
            if other.path is not None:
                self._rank.warn(f"ignoring {chosen.path}, because loading it has raised {failed[chosen.path]}")
                chosen = other

        if state is not None and chosen.path == state.path:
            return None, chosen.reason
        for skipped in chosen.skipped:
            self._rank.warn(f"cannot resume from {skipped['path']}: {skipped['reason']}")
        if chosen.path is None:
            return None, chosen.reason
        return self._entries[chosen.path] | {"lacks": str(chosen.lacks), "finished": self._was_finished}, chosen.reason

    def _needs_other_size(self, path: Path) -> bool:
        ranks = self._entries[path].get("ranks")
        return ranks not in (None, self._rank.world_size) and self._has_fixed_size(path)

    def _replace_misfit(self, misfit: Selection, substitute: Selection) -> Selection:
        """Return the substitute for a checkpoint of another number of ranks, unless that loses too much training.

        Otherwise the framework is left to refuse the checkpoint, which ends the attempt and keeps the work.
        """
        assert misfit.path is not None
        entry = self._entries[misfit.path]
        limit = f"{misfit.path} loads only on {entry['ranks']} ranks"
        if substitute.path is not None and misfit.step - substitute.step <= entry["expendable_steps"]:
            self._rank.warn(f"{limit}, so the training goes back to step {substitute.step}")
            return substitute
        self._rank.warn(f"{limit}, and zrun has no recent state of its own. Resume on {entry['ranks']} ranks")
        return misfit

    def _avoid_failed_state(self, tracker: Tracker, state: Candidate, misfits: set[Path]) -> Selection | None:
        """Return the checkpoint to try, if there is one and no step has succeeded after the restore of `state`."""
        cause = env.get(env.RESTART_CAUSE)
        failure = failed_restores.find_failure(tracker.entries, self._rank.attempt, state.step, cause)
        if failure is None:
            return None
        checkpoint = self._select_for_resume(None, without=misfits)
        if checkpoint.path is None:
            return None
        self._rank.warn(
            f"no step has succeeded after zrun restored its state of step {state.step} ({failure}), so this attempt "
            f"tries {checkpoint.path.name}. zrun's own checkpoint stays until a save has reached its step"
        )
        return checkpoint

    def resume_from(self, checkpoint: Entry | None, *, unshared: bool) -> None:
        """Expect the framework to load the proposed `checkpoint`, and report what it lacks.

        Without one, report that an earlier attempt's is not used. `unshared` gives the reason: not every rank sees it.
        """
        self._has_chosen_source = True
        self._chosen = checkpoint
        self._is_loading = True
        if checkpoint is None:
            may_resume = self._rank.attempt > 1 and self._rank.settings.resume != "never"
            if may_resume and self._tracker is not None and self._newest_earlier_path is not None:
                advice = "Not every node sees it. Save to a shared directory, or set a shorter checkpoint.every."
                self._tracker.resumption.not_resumed(self._newest_earlier_path, advice if unshared else "")
            return
        path = checkpoint["path"]
        hooks.expect_resume(path, functools.partial(renamed_weights.reload, Path(path)))
        if self._tracker is not None:
            self._rank.say(f"resuming from {path}")
        # What a finished training's checkpoint lacks matters only if steps are left. `track_model` then reports it.
        if not checkpoint["finished"]:
            self._report_inexact_resume()

    def call_failed(self, error: Exception) -> None:
        """Note that the call of `train()` or `fit()` has raised, which may be due to the chosen checkpoint."""
        if self._is_loading and self._chosen is not None:
            failed_loads.record(self._chosen["path"], error)
        if self.on_failure is not None:
            self.on_failure(error)

    def _report_inexact_resume(self) -> None:
        if self._chosen and self._chosen["lacks"]:
            self._rank.report_risk(
                Risk.INEXACT_RESUME,
                f"{self.format.framework}'s checkpoint lacks {self._chosen['lacks']}, so the resume is not exact",
                "zrun's own state holds them, but none was left or it was much older. To keep a newer one on disk, set "
                "checkpoint.keep.last=1 and a shorter checkpoint.every.",
            )

    def track_model(self, model: Callable[[], ModelChanges], optimizers: Iterable[Any]) -> None:
        """Call when the training loop starts. Restores the module flags, and reports tensors that were not saved."""
        self._is_loading = False
        chosen = self._chosen or {}
        if chosen.get("finished"):
            self._report_inexact_resume()

        with self._guard:  # a load overwrites the groups, but not the defaults
            defaults = settings.of_groups((getattr(optimizer, "defaults", {}) for optimizer in optimizers), "optimizer")
            self.optimizers_built(defaults, restored=bool(chosen))
            self._give_way_to_unfinished_run(defaults)

        if chosen.get("flags"):
            self._model = model()
            self._model.restore(chosen["flags"])
        elif self._has_chosen_source and self._tracker is not None:
            self._model = self._model_guard.wrap(model)()
        if self._rank.heartbeat is not None and (changes := self._model or self._model_guard.wrap(model)()):
            self._verifier.use_model(changes.model)
        if chosen.get("unsaved"):
            self._rank.report_risk(
                NOT_RESTORED,
                f"the framework's checkpoint lacks changed buffers or per-rank values: {', '.join(chosen['unsaved'])}",
                "Add ZrunCallback to the trainer's callbacks, which saves them.",
            )

    # Recording saves

    def _changes(self) -> dict[str, Any]:
        """Return the ledger's fields that say what a checkpoint of this moment would omit."""
        changes = (self._model_guard.wrap(self._model.capture)() if self._model else None) or {}
        return {
            "flags": {key: changes[key] for key in FLAGS if key in changes},
            "after_stop": handed_over(self._rank),  # a signal handler may save in the middle of a step
            "omitted": self._model_guard.wrap(self.omitted)() or [],
            "unsaved": [*changes.get("buffers", ()), *changes.get("parameters", ())][:5],
        }

    @contextmanager
    def saving(self, locate: Callable[[], str], step: int | None = None, *, lasting: bool = True) -> Iterator[None]:
        """Record a save before it starts too, because the framework deletes older checkpoints before it returns.

        A `lasting` save is among the framework's other checkpoints, and replaces zrun's extra save once it is complete.
        """
        path = self._guard.wrap(locate)() if self._tracker is not None else None
        if path is None:
            yield
            return

        self._guard.wrap(self._delete_superseded_extras)()
        changes = self._changes() | ({} if step is None else {"step": step})
        changes |= self._rank.part(SizeTerms).describe()
        if self.locate is not None:
            changes["samples"] = self._guard.wrap(self.locate)()
        # An extra save is written under a hidden name. Record its final path, and its end only once it is renamed.
        if (staged := staging.current()) is not None:
            path = str(staged.target)
            changes["extra"] = True

        previous_stamp = self._stamp(path)
        self._record("saving", path=path, stamp=previous_stamp, **changes)
        yield
        if staged is not None:
            staged.when_published.append(functools.partial(self._saved, path, previous_stamp, changes))
            return
        self._saved(path, previous_stamp, changes)
        if lasting and not changes["after_stop"]:
            self._regular = (path, step or self.format.to_candidate(Path(path)).step, previous_stamp)
            self._guard.wrap(self._delete_superseded_extras)()

    def _saved(self, path: str, previous_stamp: list[int] | None, changes: dict[str, Any]) -> None:
        # An unchanged stamp means that the save is still being written in the background. A remote one has no stamp.
        if (after := self._stamp(path)) != previous_stamp or "://" in path:
            self._record("saved", path=path, stamp=after, **changes)
            self._step_of_save[Path(path)] = training_of(self._rank).step
            self._saved_at[Path(path)] = time.monotonic()
            sources.writes_to(Path(path).parent)
            newest = {Path(path): {"attempt": self._rank.attempt, **changes}}
            # The first operand puts the save at the front, and the last one replaces an older entry of its path.
            self._entries = newest | self._entries | newest

    def _delete_superseded_extras(self) -> None:
        """Delete the extra saves that the newest regular save makes needless, if that is complete.

        Another rank or thread may still be writing the regular save, so this is tried again later.
        """
        if self._regular is None:
            return
        path, step, previous_stamp = self._regular
        if names := self._extras.superseded_by(path, step):
            with in_phase(self._rank, Phase.SAVE), self._extras.untracked(), suppress(OSError):
                checkpoint = chooser.inspected(self.format.find_defect, Candidate(Path(path), step))
                if self._stamp(path) != previous_stamp and not checkpoint.defect:
                    self._extras.delete(names, step)
                    self._regular = None

    def finish(self) -> None:
        self._guard.wrap(self._delete_superseded_extras)()
        self._extras.training = ""
        if not handed_over(self._rank):
            self._record("trained")
        self._verifier.use_model(None)

    def close(self) -> None:
        """Let go of the script's objects, because the call is over."""
        self._model = None
        self.omitted = list
        self.on_failure = None
        self.locate = None

    def _record(self, event: str, **fields: Any) -> None:
        if self._tracker is not None and not self._guard.disabled:
            with self._guard:
                self._tracker.ledger.append(event, id=self.id, **fields)


@functools.cache
def _consume_mark(mark: Path) -> Path | None:
    """Remove the mark, which counts for this attempt only. Return it if it existed."""
    with suppress(OSError):
        mark.unlink()
        return mark
    return None
