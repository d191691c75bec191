"""Checks that a restarted script goes on with the weights, optimizer state and data that it had when it saved."""

import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, Final

from zrun.core.formatting import format_list
from zrun.core.hooks import optimizer_steps
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.core.risks import LEARNING_RATE_DIFFERS, OPTIMIZER_DIFFERS, WEIGHTS_NOT_RESTORED, ResumeRiskError
from zrun.formats.script_saves.history import SaveId
from zrun.training.sources.optimizers import is_capturing, optimizer_steps_of
from zrun.training.training import training_of
from zrun.training.verify import digests, live_objects, optimizer_state
from zrun.training.verify.digests import Comparison, Digest
from zrun.training.verify.references import Reference, References
from zrun.training.verify.repeated_batches import RepeatedBatches
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext

WEIGHTS_DIFFER: Final = "weights-differ"
_FREE_S: Final = 2.0
_MAX_SHARE: Final = 0.01
"""A script that saves in every step gets digests only while they cost `_FREE_S` and this share of its CPU time."""
_OPTIMIZER_HINT: Final = "Save the state_dict() of each optimizer and scheduler, and load it after creating them all."

Tensors = Mapping[str, Any]
Reload = Callable[[Any], Tensors]
"""Reads a checkpoint's tensors in another way than the script did. Takes the model, and returns them by its names."""


@dataclass(frozen=True, slots=True)
class Resume:
    """A resume that is yet to be checked."""

    source: str
    """The checkpoint, as messages name it."""
    candidates: Mapping[SaveId, Reference]
    """Newest first. A script may read several checkpoints, and the weights have to match one."""
    by_zrun: bool = False
    """zrun has started it unasked, so it ends the job if the weights differ."""
    reload: Reload | None = None
    """Called only if the weights differ."""
    shared: bool = False
    """All ranks see the same references, so they can repair weights and continue the step count alike."""
    after_warm_up: bool = False
    """The script had taken steps before it loaded the checkpoint."""


class Verifier:
    """Records a digest at each save, and compares it with the weights when training continues after a restart.

    "When training continues" is the same point in both attempts: the start of the next step if a framework has given
    its model to `use_model`, and otherwise the start of the next optimizer step. The digest of a save is taken again at
    that point, so hooks that change weights in between are no false alarm, and a save of the wrong weights is noticed.

    If the weights differ after a resume that zrun started, they are repaired where possible, and otherwise the job
    ends. After a resume that the script or the user has arranged, a difference is a resume risk. Tensors that cannot be
    compared are neither.
    The optimizers are sampled at the same points, and `batches` then compares the data. Their differences are risks.
    zrun's own state was read under checksums, so its reference is a digest taken just after the restore.
    No method is collective, and the only exception that reaches the script is ResumeRiskError.
    """

    def __init__(self, rank: RankContext) -> None:
        self.guard = Guard("the check of resumed weights", rank.warn)
        self._repair_guard = Guard("the repair of resumed weights", rank.warn)
        self.references: References | None = None
        """Set by the tracker of the script's files, like the next two."""
        self.own_resume: Callable[[bool], Resume | None] | None = None
        """Called once, before the next update, unless zrun has started a resume. Its argument: whether weights can be
        compared now."""
        self.paused: Callable[[], AbstractContextManager[None]] = nullcontext
        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._model: Callable[[], Any] = lambda: None
        self.batches: RepeatedBatches | None = None
        self._optimizers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        """With the number of each one's newest call."""
        self._round_began = 0
        self._restored: tuple[weakref.ref[Any], Digest, optimizer_state.Sample] | None = None
        self._resume: Resume | None = None
        self._open: tuple[SaveId, Reference] | None = None
        """The newest save, until training continues."""
        self._loaded: tuple[Reference, Comparison] | None = None
        """The result for the weights as a framework has loaded them. It counts if no step follows."""
        self._changes_weights = False
        self._spent_s = 0.0
        self._training.update_listeners.append(self._training_continues)

    def use_model(self, model: Any) -> None:
        """Call with the wrapped model once a framework has loaded it, and with None when it has left its loop."""
        self._model = (lambda: None) if model is None else weakref.ref(model)
        self._open, resume, loaded = None, self._resume, self._loaded
        self._optimizers.clear()
        if model is None:
            self._resume = self._loaded = self._restored = self.batches = None
        if self.guard.disabled:
            return
        with self.guard, self.paused():
            if model is not None and resume is not None and loaded is None:
                self._check_load(resume)
            elif model is None and self.references is not None:
                self.references.drop_corrections()
                if resume is not None and loaded is not None:  # no step was left, and the script goes on with the model
                    self._conclude(replace(resume, by_zrun=False), *loaded)

    def _check_load(self, resume: Resume) -> None:
        for save, reference in resume.candidates.items():
            as_saved = replace(reference, changed={}, reliable=True)
            result = self._compare(as_saved)
            if result.different and resume.reload is not None:
                result = self._repair(resume, save, as_saved, result)
            self._loaded = as_saved, result

    def expect(self, resume: Resume | None) -> None:
        """Check `resume` when training continues, in the place of any that was expected before."""
        self._resume, self._loaded, self.own_resume = resume, None, None

    def restored(self, state: Any, step: int) -> None:
        """Call when zrun has restored its own TrainState."""
        with self.guard, self.paused():
            optimizers = optimizer_state.take(state.optimizers.values())
            self._restored = weakref.ref(state), digests.take(state.parameters()), optimizers
            if not self._training.uses_session:  # its audit compares the batches
                self.batches = RepeatedBatches(self._rank, step, range(self._rank.attempt - 1, 0, -1)[:3])

    def check_restored(self, *, after_hooks: bool) -> None:
        """Compare with what was `restored`, once. Before an update, the script's loop may have had cause to change it.

        Raises:
            ResumeRiskError: If the weights differ `after_hooks` for the start of training, which an uninterrupted run
                would not have run again.

        """
        restored, self._restored = self._restored, None
        if restored is None or (state := restored[0]()) is None:
            return
        with self.guard:
            trained = {name: one for name, one in state.parameters().items() if one.requires_grad}
            result = digests.compare(restored[1], digests.take(trained, limit=None))
            if (result.equal and not result.different) or (result.different and after_hooks):
                self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=not result.different)
            if result.different and after_hooks:
                what = f"after the resume, a callback changed {_describe(result)}"
                self._fail(what, "Initialize weights only at step 0.")
            found = optimizer_state.differences(restored[2], optimizer_state.take(state.optimizers.values(), None))
            if state.optimizers and (after_hooks or OPTIMIZER_DIFFERS not in found):
                self._conclude_optimizer(found if after_hooks else {}, "Set up the optimizer only at step 0.")

    # Saves

    def saving(self, save: SaveId, kept: Iterable[SaveId]) -> None:
        """Call before each file of a save. `kept` are the saves that still have files."""
        if self.references is None or self.guard.disabled:
            return
        with self.guard:
            if self._spent_s > _FREE_S + _MAX_SHARE * time.process_time() or self._is_copy_of_rank_zero():
                return
            digest = self._digest()
            if self._open is not None and self._open[0] == save:
                if self._open[1].reliable and digests.compare(self._open[1].saved, digest).different:
                    self._open[1].reliable = False  # its files hold different weights, such as averaged ones
                    self.references.write(*self._open)
            elif digest:
                swaps = any(hasattr(optimizer, "eval") for optimizer in self._optimizers)  # schedule-free optimizers
                named, reliable = self._model() is not None, not (self._changes_weights or swaps)
                self._open = save, Reference(self._rank.rank, self._rank.world_size, named, digest, reliable=reliable)
                self._open[1].optimizer = self._sample_optimizers()
                self.references.write(*self._open)
                self.references.keep_only({save, *kept})

    def _digest(self) -> Digest:
        """Sample the parameters that are being trained."""
        began, trained = time.thread_time(), self._parameters()
        if self._model() is not None:
            trained = {name: tensor for name, tensor in trained.items() if tensor.requires_grad}
        digest = digests.take(trained)
        self._spent_s += time.thread_time() - began
        return digest

    def _sample_optimizers(self) -> optimizer_state.Sample | None:
        """Those that take turns now. One of an earlier stage need not be restored."""
        began, current = time.thread_time(), [one for one, at in self._optimizers.items() if at >= self._round_began]
        sample = optimizer_state.take(current) if current else None
        self._spent_s += time.thread_time() - began
        return sample

    def _is_copy_of_rank_zero(self) -> bool:
        model = self._model()
        return bool(self._rank.rank and model is not None and _index(model).synced)

    def _close(self, references: References, save: SaveId, reference: Reference) -> None:
        now = self._digest()
        changed = {name: now[name] for name in digests.compare(reference.saved, now).different}
        self._changes_weights |= bool(changed)
        optimizer = self._sample_optimizers()
        references.write(save, replace(reference, changed=changed, reliable=True, optimizer=optimizer, continued=True))
        if changed and reference.named and self._rank.rank == 0 and self._can_repair(changed):
            before = self._rank.phase()
            self._rank.enter_phase(Phase.SAVE)
            try:  # the digest may have missed changes of other tensors
                trained = {name: tensor for name, tensor in self._parameters().items() if tensor.requires_grad}
                references.write_correction(save, trained)
            finally:
                self._rank.enter_phase(*before)

    # Resumes

    def _training_continues(self, optimizer: Any) -> None:
        """`optimizer` is about to step, or is None at the start of a framework's step."""
        if optimizer is None and self._model() is None:
            return
        known = optimizer is None or optimizer in self._optimizers
        if optimizer is not None:
            self._round_began = self._optimizers.get(optimizer, self._round_began)
            self._optimizers[optimizer] = self._steps.calls
        due = self._restored or (self.batches and self.batches.is_due(self._training.step + 1))
        if self.guard.disabled or not (due or self._open or self._resume or self.own_resume):
            return
        opened, resume, own_resume = self._open, self._resume, self.own_resume
        self._open = self._resume = self.own_resume = None
        with self.guard, self.paused():
            comparable = not is_capturing() and not (optimizer is not None and optimizer_steps.is_late(optimizer))
            if opened and known and comparable and self.references is not None:
                self._close(self.references, *opened)
            elif opened and not known and self.references is not None:  # a new stage needs none of the old state
                self.references.write(opened[0], replace(opened[1], optimizer=None))
            if (resume := resume or (own_resume and own_resume(comparable))) and resume.candidates:
                self._check(resume, comparable=comparable)
            if optimizer is not None and comparable:
                self.check_restored(after_hooks=False)
            if optimizer is not None and self.batches is not None:
                self.batches.compare(self._training.step + 1)

    def is_loaded(self, resume: Resume) -> bool:
        """Return whether the weights seem to come from one of the saves. True if they cannot be compared.

        Before the first step, most tensors must agree. After it all must, since training alone may leave many alike.
        """
        if self._model() is not None:  # a framework has finished loading before its first step
            return True
        with self.guard:
            results = [self._compare(reference) for reference in resume.candidates.values()]
            allowed = [0 if resume.after_warm_up else len(result.equal) for result in results]
            return not results or any(len(one.different) <= most for one, most in zip(results, allowed, strict=True))
        return True

    def check_now(self, resume: Resume, *, comparable: bool) -> None:
        """Check a resume whose next update cannot be awaited. Its steps keep their numbers if the weights differ."""
        if resume.candidates and not self.guard.disabled:
            with self.guard, self.paused():
                renumbers = resume.shared and comparable and self.is_loaded(resume)
                self._check(replace(resume, shared=renumbers), comparable=comparable)

    def _check(self, resume: Resume, *, comparable: bool) -> None:
        results = {save: self._compare(one) if comparable else Comparison() for save, one in resume.candidates.items()}
        save = min(results, key=lambda one: (bool(results[one].different), not results[one].equal))
        result, reference = results[save], resume.candidates[save]
        if resume.shared:
            self._steps.continue_from(save.step, after_warm_up=resume.after_warm_up)
        if result.different and reference.changed:
            result = self._repair(resume, save, reference, result)
        self._conclude(resume, reference, result)
        if comparable and not result.different and reference.optimizer is not None:
            self._check_optimizer(reference, reference.optimizer)
        if self._training.step == save.step:
            self.batches = RepeatedBatches(self._rank, save.step, range(save.attempt, self._rank.attempt)[:3])

    def _check_optimizer(self, reference: Reference, recorded: optimizer_state.Sample) -> None:
        live = optimizer_state.take(self._optimizers, None)
        if not live["rates"] or optimizer_state.differences(recorded, live):  # others have not stepped yet
            live = optimizer_state.take([*self._optimizers, *live_objects.optimizers()], None)
        found = optimizer_state.differences(recorded, live)
        # Another rank's record may be of another shard. A scheduler may step after the save.
        unsure = set() if reference.continued else {LEARNING_RATE_DIFFERS}
        if not self._is_own(reference):
            unsure = {LEARNING_RATE_DIFFERS, *([OPTIMIZER_DIFFERS] if live["state"] else [])}
        certain = {code: what for code, what in found.items() if code not in unsure}
        if live["rates"] and (certain or not found):
            self._conclude_optimizer(certain, _OPTIMIZER_HINT)

    def _conclude_optimizer(self, differences: dict[str, str], hint: str) -> None:
        for code, what in differences.items():
            self._rank.report_risk(code, f"after the resume, {what}", hint)
        if not differences:
            self._rank.note(RankEventKind.STATE_CHECKED, part="optimizer")

    def _conclude(self, resume: Resume, reference: Reference, result: Comparison) -> None:
        if result.equal and reference.rank != self._rank.rank and not self._repair_guard.disabled:
            # It has loaded the checkpoint. DDP does not synchronize parameters that were unfrozen after wrapping.
            result = Comparison(result.equal, {}, [*result.missing, *result.different])
        if result.different:
            self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
            self._report(resume, reference, result)
        elif result.equal and not result.missing:
            self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=True)

    def _compare(self, reference: Reference) -> Comparison:
        if not reference.reliable or reference.named != (self._model() is not None):
            return Comparison()
        expected, parameters = reference.saved | reference.changed, self._parameters()
        live = digests.take(parameters, limit=None)
        result = digests.compare(expected, live, named=reference.named)
        if not reference.named and len(result.equal) < len(expected):  # other optimizers have not stepped yet
            parameters = live_objects.optimized([*self._optimizers, *live_objects.optimizers()])
            live = digests.take(parameters, limit=None)
            result = digests.compare(expected, live, named=False)
        different = dict(result.different)
        if reference.changed and not reference.named:
            # The forward pass may be what changed them, and it may have had another batch this time.
            # A swap for averaged weights differs from that by changing most tensors.
            swapped = 2 * len(reference.changed) > len(reference.saved)
            as_saved = set(digests.compare(reference.saved, live, named=False).equal if swapped else ())
            different = {old: new for old, new in different.items() if old not in reference.changed or old in as_saved}
        if different and not self._is_own(reference):
            replicated = self._replicated()
            different = {old: new for old, new in different.items() if id(parameters[new]) in replicated}
        if different and not reference.named:
            names = {
                id(tensor): name for model in live_objects.models() for name, tensor in _index(model).parameters.items()
            }
            different = {old: names.get(id(parameters[new]), f"parameter {new}") for old, new in different.items()}
        return Comparison(result.equal, different, [*result.missing, *(result.different.keys() - different.keys())])

    def _is_own(self, reference: Reference) -> bool:
        return (reference.rank, reference.world_size) == (self._rank.rank, self._rank.world_size)

    def _can_repair(self, names: Iterable[str]) -> bool:
        """Only whole tensors that the optimizer updates directly. Engines keep shards or copies of their own."""
        if (model := self._model()) is None:
            return False
        index = _index(model)
        return not index.adapters and (self._rank.world_size == 1 or index.synced.issuperset(names))

    def _repair(self, resume: Resume, save: SaveId, reference: Reference, result: Comparison) -> Comparison:
        if not (resume.by_zrun and resume.shared and self._can_repair(result.different)):
            return result
        parameters = self._parameters()
        tensors: Tensors = {}
        with self._repair_guard:
            if reference.changed and self.references is not None:
                tensors = self.references.read_correction(save)
            elif resume.reload is not None:
                tensors = resume.reload(self._model())
            for name, value in tensors.items():
                if name in parameters and parameters[name].requires_grad and parameters[name].shape == value.shape:
                    parameters[name].detach().copy_(value)
        repaired = self._compare(reference)
        if not repaired.different and self._rank.rank == 0:
            cause = "was saved with other weights swapped in" if reference.changed else "was not loaded completely"
            self._rank.warn(f"{resume.source} {cause}. zrun restored {_describe(result)}")
        return repaired

    def _report(self, resume: Resume, reference: Reference, result: Comparison) -> None:
        what = f"after the resume from {resume.source}, {_describe(result)} differ from the trained weights"
        hint = "Check that the script loads every weight, under the name that it was saved with."
        if reference.changed.keys() & result.different.keys():
            hint = "The script changed them after the save. If it swaps in averaged weights, save the trained ones too."
        if resume.by_zrun:
            self._fail(what, hint)
        self._rank.report_risk(WEIGHTS_DIFFER, what, hint)

    def _fail(self, what: str, hint: str) -> None:
        hint += " To leave resuming to the script, set checkpoint.resume to never."
        self._rank.report_risk(WEIGHTS_NOT_RESTORED, what, hint)
        raise ResumeRiskError(what, hint)

    def _parameters(self) -> Tensors:
        model = self._model()
        return live_objects.optimized(self._optimizers) if model is None else _index(model).parameters

    def _replicated(self) -> set[int]:
        """The ids of the parameters that DDP keeps equal on all ranks."""
        indexes = map(_index, live_objects.models() if (model := self._model()) is None else [model])
        return {id(index.parameters[name]) for index in indexes for name in index.synced}


def _describe(result: Comparison) -> str:
    names = list(result.different.values())
    total = len(result.equal) + len(names) + len(result.missing)
    return f"{len(names)} of {total} tensors ({format_list(names, 4)})"


def _index(model: Any) -> Any:
    from zrun.state.capture.module import index_module

    return index_module(model)


_verifier: list[tuple[RankContext, Verifier]] = []


def verifier_of(rank: RankContext) -> Verifier:
    if not _verifier or _verifier[0][0] is not rank:
        _verifier[:] = [(rank, Verifier(rank))]
    return _verifier[0][1]
