"""A resume's first step gets new numbers only if no draw of the set-up is left when the weights are loaded."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.restart.inputs.edits import edits_of
from zrun.restart.script_saves import hooks as script_saves
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.watch.steps.training import training_of
from zrun.worker.startup.first_draws import FirstDraws
from zrun.worker.startup.resume_seeds import ResumeSeeds


def offsets():
    while True:
        yield torch.randint(10**6, (8,)).tolist()


def shuffled():
    for batch in DataLoader(range(100), 8, shuffle=True):
        torch.rand(8)  # such as dropout
        yield batch.tolist()


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs an attempt, and returns what its set-up has drawn last, and its first batch."""
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path))

    def run(attempt, split=list, batches=offsets, *, world_size=1, has_loaded=True, edited=()):
        rank = RankContext(0, world_size, attempt, RankSettings(), heartbeat=object())
        rank.warn = pytest.fail
        torch.manual_seed(7)
        rank.part(SetUpSeeds).record("torch", 7)
        edits_of(rank).has_edits_since = lambda _: edited
        resumption = SimpleNamespace(has_loaded_own=lambda: has_loaded, awaits_load=bool, has_resumed_unseen=False)
        handover = SimpleNamespace(is_shared=lambda _: True)
        tracker = SimpleNamespace(paused=nullcontext, resumption=resumption, handover=handover)
        monkeypatch.setattr(script_saves, "current", lambda: tracker)
        model = torch.nn.Linear(30, 30)
        if attempt == 1:
            FirstDraws(rank).install()
        else:
            seeds = ResumeSeeds(rank, shares_torch_seed=lambda: True)
            seeds._watch("torch", torch)
            try:
                model.load_state_dict(model.state_dict())
            finally:
                seeds._patches["torch"].remove()
        drawn = split()
        seen = []
        for _, batch in zip(range(4), batches(), strict=False):
            seen.append(batch)
            for listener in tuple(training_of(rank).update_listeners):
                listener(model)
        assert not training_of(rank).update_listeners
        return drawn, seen[0]

    return run


def test_each_resume_has_another_first_batch_and_the_same_initial_seed(run):
    seeds, batches = zip(*(run(attempt, torch.initial_seed) for attempt in (1, 2, 3)), strict=True)
    assert seeds == (7, 7, 7)
    assert len(set(map(tuple, batches))) == 3


def test_the_recording_takes_no_numbers(run):
    run(1)
    recorded = torch.get_rng_state()
    run(2, has_loaded=False)
    assert torch.equal(recorded, torch.get_rng_state())


@pytest.mark.parametrize("size", [2, 9, 5000])
def test_a_split_after_the_load_stays(run, size):
    def split():
        return torch.randperm(size).tolist()

    assert run(1, split) == run(2, split)


def test_so_does_a_shuffle_through_which_the_script_may_skip(run):
    assert run(1, batches=shuffled) == run(2, batches=shuffled)


@pytest.mark.parametrize("options", [{"world_size": 2}, {"has_loaded": False}, {"edited": ["train.py"]}], ids=str)
def test_nothing_changes_for_ranks_that_share_a_seed_before_a_resume_or_after_an_edit(run, options):
    assert run(1) == run(2, **options)


def test_a_record_that_a_crash_has_left_empty_is_none(run, tmp_path):
    first = run(1)
    (record,) = tmp_path.rglob("first-draws-0.json")
    record.write_text("")
    assert run(2) == first
