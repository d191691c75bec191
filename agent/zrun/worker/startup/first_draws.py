"""Gives a resume new numbers from torch's CPU generator for its first step, which draws before its update.

The new seeds of resume_seeds.py come too late for that step. Earlier ones could change a random split, since the set-up
may go on after the load. But the job's first steps show where the set-up's draws have ended: if steps 2 and 3 each take
N numbers, those of step 1 are the last N before its update. A resume whose generator is at exactly that point when it
loads the weights has no draw of its set-up left. At any other point, it is left alone.
"""

import json
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder
from zrun.core.host.storage_thread import StorageThread
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.restart.inputs.edits import edits_of
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.watch.steps.training import training_of

_MOST_PER_STEP: Final = 1 << 20
_MARK_LENGTH: Final = 4
"""So many numbers identify a place in the generator's sequence."""
_UPDATES: Final = 3
_SEED_BYTES: Final = 8
"""A generator's state begins with its seed, which only `initial_seed` reads."""


def locate(rank: RankContext) -> Path:
    return RunFolder(Path(env.get(env.RUN_DIR))).resume_audit_dir / f"first-draws-{rank.rank}.json"


class FirstDraws:
    """Records how many numbers a step of a plain loop takes, and which ones come next at its first update."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("the seeding of a resume", rank.warn)
        self._states: list[Any] = []
        self._optimizer_id = 0

    def install(self) -> None:
        training_of(self._rank).update_listeners.append(self._before_update)

    def _before_update(self, optimizer: object) -> None:
        needs_more = False
        with self._guard:
            needs_more = self._note_update(optimizer)
        if not needs_more:
            training_of(self._rank).update_listeners.remove(self._before_update)

    def _note_update(self, optimizer: object) -> bool:
        rank = self._rank
        training = training_of(rank)
        torch = sys.modules.get("torch")
        if torch is None or training.uses_session or training.uses_framework or rank.heartbeat is None:
            return False
        if not rank.part(SetUpSeeds).has_torch_seed(torch.default_generator):
            return False
        self._optimizer_id = self._optimizer_id or id(optimizer)
        if id(optimizer) == self._optimizer_id:
            self._states.append(torch.default_generator.get_state())
        if len(self._states) < _UPDATES:
            return True

        counts = {_count_draws(torch, before, after) for before, after in pairwise(self._states)}
        if len(counts) == 1 and (count := counts.pop()):
            fields = {"per_step": count, "next": _peek(torch, self._states[0], _MARK_LENGTH).tolist()}
            storage = StorageThread()
            try:
                storage.post(partial(_write, locate(rank), json.dumps(stamp(fields))))
            except OSError:
                pass  # a full disk is reported by whatever needs it more
            finally:
                storage.close()
        return False


def _write(path: Path, text: str) -> None:
    make_folder(path.parent)
    atomic_files.write_bytes(path, text.encode(), durable=False)


def _peek(torch: Any, state: Any, count: int) -> Any:
    """Return the next numbers of a generator in this state. Each takes one 32-bit output."""
    twin = torch.Generator("cpu").set_state(state)
    return torch.empty(count, dtype=torch.int32, device="cpu").random_(generator=twin)


def _count_draws(torch: Any, before: Any, after: Any) -> int:
    """Return how many outputs lie between two states, or 0 if there are too many."""
    if torch.equal(before, after):
        return 0
    mark = _peek(torch, after, _MARK_LENGTH)
    numbers = _peek(torch, before, _MOST_PER_STEP + _MARK_LENGTH)
    starts = (numbers == mark[0]).nonzero().flatten().tolist()
    return next((start for start in starts if torch.equal(numbers[start : start + _MARK_LENGTH], mark)), 0)


def is_at_first_step(rank: RankContext, torch: Any) -> bool:
    """Whether the generator's next numbers are those of the job's first step."""
    if edits_of(rank).has_edits_since(1):  # the set-up may now draw where it did not
        return False
    try:
        fields = json.loads(locate(rank).read_text())
    except (OSError, ValueError):  # a node's crash may have left it empty
        return False
    numbers = _peek(torch, torch.default_generator.get_state(), fields["per_step"] + _MARK_LENGTH)
    return bool(numbers[-_MARK_LENGTH:].tolist() == fields["next"])


def draw_from(torch: Any, seed: int) -> None:
    """Give the generator the numbers of `seed`, but keep its `initial_seed`, from which a split may yet be derived."""
    generator = torch.default_generator
    state = torch.Generator("cpu").manual_seed(seed).get_state()
    state[:_SEED_BYTES] = generator.get_state()[:_SEED_BYTES]
    if torch.Generator("cpu").set_state(state).initial_seed() == generator.initial_seed():
        generator.set_state(state)
