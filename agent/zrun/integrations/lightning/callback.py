"""Exact resume for Lightning's Trainer. Import ZrunCallback from zrun.integrations.lightning.

This module does not import Lightning: the callback class is created from the base class of either package.
"""

import functools
import importlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from torch.utils.data import IterableDataset

from zrun.core.hooks.patches import Patches, acquire
from zrun.formats.checkpoint import seal
from zrun.integrations.lightning import checkpoints, fit_call
from zrun.integrations.lightning.save_adapter import SealedSaves
from zrun.restart.resume import rank_files
from zrun.restart.resume.chooser import CheckpointList, Selection, newest_first
from zrun.restart.script_saves import staging
from zrun.restart.script_saves.extra_saves import is_remote
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints, ddp_of

_HINT: Final = "choose one with fit(ckpt_path=PATH), or move them away to start over"


class Fit:
    """Does ZrunCallback's work for one call of Trainer.fit on one rank. It patches only this trainer, until `end`.

    Lightning writes the checkpoints. `SealedCheckpoints` adds a *seal* to each, a file of checksums that marks it as
    complete. It also derives the random numbers of each epoch and batch from one seed, which the seal stores, so that
    a resume draws the same ones. Lightning's loop leads to these methods, in this order:

        _resume                      chooses the checkpoint to load, or none if zrun restores its own state
        _set_up_data                 returns the loaders to the checkpoint's batch
        train_begins, _on_run_start  restore and follow the state that Lightning's checkpoints omit
        _begin_epoch, batch_begins   seed the epoch and the batch
        batch_ends                   serves a request to save or stop
        _save                        seals each checkpoint
    """

    def __init__(self, trainer: Any, seed: int, patches: Patches) -> None:
        self.trainer = trainer
        self._sealed = SealedCheckpoints()
        self._seed = seed
        self._chosen = Selection(None)
        """The checkpoint that Lightning loads. Its path is None if there is none."""
        self._call = fit_call.fit_of(trainer)
        """What zrun's other hooks know of this call of `fit`."""
        self._tracking = False
        self._step_before_batch = 0
        self._patches = patches
        self._call.has_callback = True

        patches.around("Trainer.save_checkpoint", self._save, on=trainer)
        patches.around("_CheckpointConnector.resume_start", self._resume, on=trainer._checkpoint_connector)  # noqa: SLF001
        patches.around("_FitLoop.setup_data", self._set_up_data, on=trainer.fit_loop)
        patches.around("_FitLoop.on_run_start", self._on_run_start, on=trainer.fit_loop)
        patches.around("_TrainingEpochLoop.on_run_start", self._begin_epoch, on=trainer.fit_loop.epoch_loop)

    def end(self) -> None:
        self._patches.remove()
        self._sealed.end()

    # Resume

    def _resume(self, original: Callable[..., Any], checkpoint_path: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Wrap Lightning's load of `checkpoint_path`, and pass it the chosen checkpoint instead."""
        managed_loop = self._call.loop  # None unless zrun saves its own state too
        restores_zruns_state = self._call.restores_zrun_state
        self._chosen = Selection(None) if restores_zruns_state else self._choose(checkpoint_path)

        # The seed in the chosen checkpoint's seal wins over the one that is passed to `take_seed`.
        if managed_loop is None:
            self._sealed.take_seed(self._chosen, self._seed)
        else:
            # A resume from zrun's own state reads no such seal, so that state carries the seed in its `facts`.
            self._sealed.take_seed(self._chosen, managed_loop.facts.get("seed", self._seed))
            managed_loop.before_restore = self._track_models
            managed_loop.facts = {"seed": self._sealed.seed}

        path = self._chosen.path
        if path is None and is_remote(checkpoint_path):
            return original(checkpoint_path, *args, **kwargs)  # only Lightning can read a remote checkpoint
        return original(str(path) if path is not None else None, *args, **kwargs)

    def _choose(self, argument: Any) -> Selection:
        """Choose among the job's checkpoints and the script's `ckpt_path`, the `argument`. Collective."""
        argument = self._sealed.consensus.broadcast_from_rank_zero(str(argument) if argument else None)
        if self._sealed.context.settings.resume == "never" and not argument:
            return Selection(None)

        search_folders = checkpoints.search_dirs(self.trainer)
        # Earlier attempts may have saved to other folders, so add the checkpoints that zrun has recorded.
        recorded = self._call.checkpoints
        earlier = map(checkpoints.to_candidate, recorded.paths if recorded is not None else ())
        job_checkpoints = CheckpointList(
            newest_first([*checkpoints.list_checkpoints(search_folders), *earlier]), search_folders[0], _HINT
        )

        requested = self._list_requested(argument)
        # A `reader` verifies every byte, and the other ranks only the sizes.
        return self._sealed.choose(
            job_checkpoints, requested, checkpoints.find_defect, reader=self.trainer.is_global_zero
        )

    def _list_requested(self, argument: str | None) -> CheckpointList | None:
        """Return the local checkpoints that the script's `ckpt_path` may mean."""
        if not argument or is_remote(argument):
            return None

        named_path = Path(argument).absolute()
        folders = checkpoints.checkpoint_dirs(self.trainer)
        is_in_checkpoint_folder = named_path.resolve().parent in {folder.resolve() for folder in folders}
        # A path in a checkpoint folder stands for the newest complete checkpoint in those folders.
        if is_in_checkpoint_folder:
            candidates = checkpoints.list_checkpoints(folders)
        else:
            candidates = [checkpoints.to_candidate(named_path)]
        return CheckpointList(candidates, named_path, "choose another one with fit(ckpt_path=PATH)")

    # Data position

    def _epoch(self) -> int:
        return int(self.trainer.fit_loop.epoch_progress.current.processed)

    def _seed_epoch(self) -> None:
        """Seed the current epoch's shuffle. Each call returns the random numbers to the same state."""
        self._sealed.begin_epoch(self._epoch())

    def _set_up_data(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wrap Lightning's creation of the loaders and their iterator, and restore the position in the data.

        By itself, Lightning restarts a loader without `state_dict` at its first batch. If the loader has workers, it
        even has the order of epoch 0, because they begin to prefetch before the sampler gets the epoch.
        """
        loop = self.trainer.fit_loop
        is_first_call = loop._combined_loader is None  # noqa: SLF001
        self._seed_epoch()
        result = original(*args, **kwargs)

        batches_done = self._batches_done()
        fetcher = loop._data_fetcher  # noqa: SLF001
        if not is_first_call or fetcher is None:
            return result  # only the first loaders resume, and there is no fetcher if there is nothing to train on
        if batches_done == 0 and self._epoch() == 0:  # the training begins
            return result

        loaders = loop._combined_loader.flattened  # noqa: SLF001
        for text in _resume_warnings(loaders, batches_done):
            self._sealed.warn(text)
        # Lightning itself restores a loader that has a state_dict().
        if not all(map(has_state_dict, loaders)):
            # Create the iterator again, in this epoch's order. Within `skipping`, it passes over the trained batches.
            loop._combined_loader.reset()  # noqa: SLF001
            checkpoints.set_sampler_epoch(loaders, self._epoch())
            self._seed_epoch()
            with self._sealed.skipping(batches_done):
                iter(fetcher)
        return result

    def _batches_done(self) -> int:
        """Return the number of completed batches in the epoch that is being resumed."""
        loop = self.trainer.fit_loop
        if not loop.restarting:
            return 0
        done = int(loop.epoch_loop.batch_progress.current.processed)
        return done if done < loop.max_batches else 0  # after a complete epoch, the next starts at its first batch

    def _begin_epoch(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wrap the start of an epoch, at which Lightning creates the loaders' iterator."""
        self._seed_epoch()
        result = original(*args, **kwargs)
        # Creating the iterator draws random numbers, but a resumed epoch has it already. Seed again, so both agree.
        self._seed_epoch()
        return result

    # Steps

    def train_begins(self) -> None:
        trainer = self.trainer
        sealed = self._sealed
        # Restore the layout of DDP's buckets, which affects the rounding of gradients.
        sealed.begin(self._chosen, ddp_of(trainer.strategy.model))
        if not self._call.restores_zrun_state:
            # Tell the agent from which step and checkpoint this attempt continues.
            sealed.report_resume_step(self._chosen, trainer.global_step, None)

    def _on_run_start(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Start tracking the model after all `on_train_start` hooks, which may freeze modules."""
        result = original(*args, **kwargs)
        self._track_models()
        return result

    def _track_models(self) -> None:
        """Restore the module flags and buffers that Lightning's checkpoints omit, and save them from now on."""
        if not self._tracking:
            self._tracking = True
            self._sealed.track_models(self._chosen, lambda: [fit_call.model_changes(self.trainer)])

    def batch_begins(self, index: int) -> None:
        self._step_before_batch = self.trainer.global_step
        # The epoch goes into the high bits, so that each batch of each epoch has its own seed.
        self._sealed.seed_step((self._epoch() << 32) + index + 1)

    def batch_ends(self) -> None:
        trainer = self.trainer
        if trainer.global_step in {self._step_before_batch, trainer.max_steps}:
            return  # gradient accumulation, or the last step, which needs no stop
        if self._sealed.is_requested():
            self._sealed.save_for_request(SealedSaves(trainer), trainer.global_step)
        # If a stop was requested, this may raise SystemExit.
        self._sealed.end_step(trainer.global_step)

    def _save(
        self, original: Callable[..., Any], filepath: Any, weights_only: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        started_at = time.monotonic()
        result = original(filepath, weights_only, *args, **kwargs)
        if (staged := staging.current()) is not None:
            # An extra save is written under a hidden name, and is sealed once it has its final one.
            staged.when_published.append(functools.partial(self._seal, staged.target, started_at))
        elif not weights_only and not is_remote(filepath):
            # Only a full, local checkpoint is one that zrun can verify and resume from.
            self._seal(Path(filepath).absolute(), started_at)
        return result

    def _seal(self, path: Path, started_at: float) -> None:
        writes_seal = self.trainer.is_global_zero
        self._sealed.seal_and_report(path, self.trainer.global_step, writer=writes_seal, started_at=started_at)
        if writes_seal:
            # Lightning's rotation deletes a checkpoint, but not the files that zrun has put beside it.
            seal.remove_orphans(path.parent)
            rank_files.remove_orphans(path.parent)


@functools.cache
def make_callback_class(base: Any) -> Any:
    """Return the ZrunCallback class derived from one Lightning package's Callback."""
    trainer_module = f"{base.__module__.partition('.callbacks')[0]}.trainer.trainer"

    class ZrunCallback(base):  # type: ignore[misc]
        """Makes a Lightning Trainer resume exactly from its newest complete checkpoint, even within an epoch.

        Pass a new instance to each Trainer, on every rank, together with a ModelCheckpoint for periodic saves. The
        callback adds checksums to local checkpoints, seeds each step and batch, and restores the data position. Damaged
        checkpoints are renamed and skipped.

        Under zrun, `fit()` resumes from zrun's own state or the job's checkpoints, and a request to save or stop also
        writes one of Lightning's. Without zrun, pass `ckpt_path` to resume.

        Example::

            trainer = Trainer(callbacks=[ZrunCallback(), ModelCheckpoint(every_n_train_steps=500)])
            trainer.fit(model, data)

        Raises:
            CheckpointError: From `fit()`, if checkpoints exist but none is complete.
            SystemExit: From `fit()`, with code 0, after the save for a requested stop.
            KeyboardInterrupt: In its place, after the save for Ctrl-C.

        """

        def __init__(self) -> None:
            super().__init__()
            self._fit: Fit | None = None

        def __reduce__(self) -> Any:
            # pickle cannot find a class that is defined in a function.
            return _unpickle, (base,)

        def setup(self, trainer: Any, *_: Any, stage: str | None = None, **__: Any) -> None:
            import torch

            # `acquire` returns None if this feature's hooks are switched off.
            if stage == "fit" and (patches := acquire("lightning-callback", importlib.import_module(trainer_module))):
                self._fit = Fit(trainer, torch.initial_seed(), patches)

        def on_train_start(self, *_: Any) -> None:
            if self._fit is not None:
                self._fit.train_begins()

        def on_train_batch_start(self, _: Any, __: Any, ___: Any, batch_idx: int, *____: Any) -> None:
            if self._fit is not None:
                self._fit.batch_begins(batch_idx)

        def on_train_batch_end(self, *_: Any, **__: Any) -> None:
            if self._fit is not None:
                self._fit.batch_ends()

        def on_fit_end(self, *_: Any) -> None:
            if self._fit is not None:
                self._fit.end()
                self._fit = None

        def on_exception(self, *_: Any) -> None:
            self.on_fit_end()

    return ZrunCallback


def _unpickle(base: Any) -> Any:
    return make_callback_class(base)()


def _resume_warnings(loaders: list[Any], done: int) -> Iterator[str]:
    """Yield a warning for each loader that cannot resume `done` batches into an epoch."""
    for loader in loaders:
        if has_state_dict(loader) or not done:
            continue
        if not hasattr(loader, "_index_sampler"):
            yield f"{type(loader).__name__} restarts its epoch on resume; give it state_dict() and load_state_dict()"
        elif isinstance(loader.dataset, IterableDataset):
            yield "an iterable dataset may restart its epoch on resume; use a loader with state_dict()"
        elif len(loader) < done:
            yield "a loader that was exhausted within the epoch restarts on resume; give all loaders the same length"
