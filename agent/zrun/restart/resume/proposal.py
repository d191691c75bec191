"""Selects what a framework's rank 0 proposes to resume from: one of its checkpoints, or zrun's own `state`.

The newest intact source is not always the one to load. The previous attempt may just have failed with it. Or it may be
a *misfit*, which needs another number of ranks, as a DeepSpeed ZeRO checkpoint of 8 ranks does in a job that now has 4.
"""

from pathlib import Path

from zrun.core import env
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.resume import failed_loads, failed_restores
from zrun.restart.resume.catalog import Catalog
from zrun.restart.resume.chooser import Candidate, Selection
from zrun.watch.rank.context import RankContext


class Proposer:
    """Asks the `catalog` of checkpoints for the best source, and asks again without one that is unlikely to work."""

    def __init__(self, rank: RankContext, catalog: Catalog, earlier_entries: list[Entry]) -> None:
        self._rank = rank
        self._catalog = catalog
        self._earlier_entries = earlier_entries
        """What the earlier attempts have written to the job's log of saves, including their failures."""

    def select(self, state: Candidate | None) -> Selection:
        """Return the source. Its `path` is None if there is none."""
        chosen = self._catalog.select_for_resume(state)
        misfits = set(filter(self._is_misfit, self._catalog.entries))
        if chosen.path in misfits:
            chosen = self._replace_misfit(chosen, self._catalog.select_for_resume(state, without=misfits))
        if state is not None and chosen.path == state.path:
            chosen = self._avoid_failed_state(state, misfits) or chosen
        return self._avoid_failed_load(chosen, state, misfits)

    def _is_misfit(self, path: Path) -> bool:
        saved_world_size = self._catalog.entries[path].get("ranks")
        return saved_world_size not in (None, self._rank.world_size) and self._catalog.has_fixed_size(path)

    def _replace_misfit(self, misfit: Selection, substitute: Selection) -> Selection:
        """Return the substitute for a checkpoint of another number of ranks, unless that loses too much training.

        Otherwise the framework is left to refuse the checkpoint, which ends the attempt and keeps the work.
        """
        assert misfit.path is not None
        entry = self._catalog.entries[misfit.path]
        restriction = f"{misfit.path} loads only on {entry['ranks']} ranks"
        # `expendable_steps` is about an hour of training: 1,800 if a step takes 2 s.
        if substitute.path is not None and misfit.step - substitute.step <= entry["expendable_steps"]:
            self._rank.warn(f"{restriction}, so the training goes back to step {substitute.step}")
            return substitute
        self._rank.warn(f"{restriction}, and zrun has no recent state of its own. Resume on {entry['ranks']} ranks")
        return misfit

    def _avoid_failed_state(self, state: Candidate, misfits: set[Path]) -> Selection | None:
        """Return the checkpoint to try, if there is one and no step has succeeded after the restore of `state`."""
        cause = env.get(env.RESTART_CAUSE)
        failure = failed_restores.find_failure(self._earlier_entries, self._rank.attempt, state.step, cause)
        if failure is None:
            return None
        checkpoint = self._catalog.select_for_resume(None, without=misfits)
        if checkpoint.path is None:
            return None
        self._rank.warn(
            f"no step has succeeded after zrun restored its state of step {state.step} ({failure}), so this attempt "
            f"tries {checkpoint.path.name}. zrun's own checkpoint stays until a save has reached its step"
        )
        return checkpoint

    def _avoid_failed_load(self, chosen: Selection, state: Candidate | None, misfits: set[Path]) -> Selection:
        """Return the next best source, if there is one and the previous attempt has raised while it loaded `chosen`."""
        errors = failed_loads.of_last_attempt(self._earlier_entries, self._rank.attempt)
        if chosen.path is None or chosen.path not in errors:
            return chosen
        # A misfit is expected to raise. It was kept on purpose, because any substitute would lose too much training.
        if chosen.path in misfits:
            return chosen

        substitute = self._catalog.select_for_resume(state, without={*errors, *misfits})
        if substitute.path is None:
            return chosen
        self._rank.warn(f"ignoring {chosen.path}, because loading it has raised {errors[chosen.path]}")
        return substitute
