"""The next fold of a loop never resumes from the fold before it."""

import linecache
import runpy
import time

import pytest
import torch

from zrun.restart.resume.call_description import describe
from zrun.restart.resume.call_matching import Call, TrainingRecord, follow_edits, is_same_folder, match
from zrun.restart.resume.settings import SHAPES


@pytest.mark.parametrize(
    ("before", "now", "same"),
    [
        ("logs/2026-03-01_10-15-02/checkpoints", "logs/2026-03-01_10-15-47/checkpoints", True),
        ("out/1772360102", "out/1772360147", True),
        ("wandb/k3xq9a/checkpoints", "wandb/zp04mb/checkpoints", True),
        ("2026-03-01/fold-1", "2026-03-01/fold-2", False),
    ],
)
def test_a_finished_training_is_found_in_a_new_directory_unless_that_counts_up(before, now, same):
    finished = TrainingRecord("a", Call(before, "train.py:9", "model"), finished=True)
    assert (match(Call(now, "train.py:9", "model"), [finished], ())[0] is finished) == same
    assert match(Call(now, "train.py:9", "model", in_loop=True), [finished], ())[0] is None
    assert match(Call(now, "train.py:20", "model"), [finished], ())[0] is None


@pytest.mark.parametrize(("folder", "resumes"), [("out/fold-{}/{}", True), ("out/{1}", False)])
def test_of_several_folds_with_the_time_in_their_folders_only_a_named_one_is_found(folder, resumes):
    def call(fold, time):
        return Call(folder.format(fold, time), "train.py:9", "model", in_loop=True)

    done = TrainingRecord("a", call(1, "2026-03-01_23-50-00"), finished=True)
    interrupted = TrainingRecord("b", call(2, "2026-03-01_23-55-00"))
    found = match(call(2, "2026-03-02_00-05-00"), [done, interrupted], ())
    assert found == ((interrupted, []) if resumes else (None, [interrupted]))
    assert match(call(1, "2026-03-02_00-05-00"), [done, interrupted], ())[0] is None


def test_a_finished_training_is_matched_only_outside_a_loop():
    model = torch.nn.Linear(1, 1)
    first, second = [describe("out", model, (), None, {}) for _ in range(2)]
    finished, interrupted = TrainingRecord("a", first, finished=True), TrainingRecord("a", first)
    assert match(second, [finished], ()) == (None, [finished])
    assert match(second, [interrupted], ()) == (interrupted, [])
    only = TrainingRecord("b", describe("out", model, (), None, {}), finished=True)
    assert match(only.call, [only], ()) == (only, [])


@pytest.mark.parametrize(
    ("before", "after", "found"),
    [
        ("train()", "import os\ntrain()", [0]),
        ("train()\ntrain()", "import os\ntrain()\ntrain()", [0, 1]),  # the first is now where the second was
        ("a = 1\ntrain()\ntrain()", "train()", [None]),  # which of the two has been deleted?
    ],
)
def test_a_finished_training_is_found_after_an_edit_has_moved_its_line(tmp_path, before, after, found):
    def calls_of(text):
        calls = []
        (script := tmp_path / "train.py").write_text(text)
        linecache.clearcache()
        runpy.run_path(str(script), {"train": lambda: calls.append(describe("out", model, (), None, {}))})
        return calls

    model = torch.nn.Linear(1, 1)
    recorded, now = map(calls_of, (before, after))
    earlier = [TrainingRecord(str(index), call, finished=True) for index, call in enumerate(recorded)]
    matched = [match(follow_edits(call, earlier), earlier, ())[0] for call in now]
    assert [one and int(one.id) for one in matched] == found


def test_a_comprehension_among_the_arguments_is_no_loop():
    assert not describe("out", torch.nn.Linear(1, 1), [rate / 2 for rate in (1, 2)], None, {}).in_loop


def trial(rate, seed=0, **settings):
    return Call("logs/version_N", "train.py:9", f"model {rate}", in_loop=True, settings=settings, seed=seed)


def matches(before, now, *, interrupted=True):
    """For each of the calls `now`, the position of the earlier training that it continues."""
    earlier = [TrainingRecord(str(index), call, finished=True) for index, call in enumerate(before)]
    earlier[-1].finished = not interrupted
    taken, found = set(), []
    for call in now:
        training, _ = match(call, earlier, taken)
        taken.add(training.id if training else f"new {len(taken)}")
        found.append(int(training.id) if training else None)
    return found


@pytest.mark.parametrize(
    "trials",
    [
        [trial(0.1), trial(0.01), trial(0.001)],
        [trial(0.1), trial(0.01), trial(0.01)],
        [trial(0.1, dropout=str(rate)) for rate in (0, 0.1, 0.2)],
        [trial(0.1, seed) for seed in range(3)],
    ],
)
def test_a_search_that_repeats_its_calls_finds_each_trial(trials):
    assert matches(trials, [*trials, trials[0]]) == [0, 1, 2, None]


def test_a_search_that_skips_its_finished_trials_finds_only_the_interrupted_one():
    """The next fold has the same rates."""
    assert matches([trial(0.1), trial(0.01)], [trial(0.01), trial(0.1), trial(0.01)]) == [1, None, None]
    assert matches([trial(0.1, 0), trial(0.1, 1)], [trial(0.1, 1), trial(0.1, 0)]) == [1, None]


@pytest.mark.parametrize(
    ("before", "now", "interrupted"),
    [
        ([trial(0.1), trial(0.01)], [trial(0.1), trial(0.01)], False),  # the next fold, or the first one again
        ([trial(0.1), trial(0.01), trial(0.1)], [trial(0.1)], True),  # the first call, or the interrupted one
        ([trial(0.1, 71), trial(0.1, 72)], [trial(0.1, 73)], True),  # folds without a seed
        ([trial(0.1), trial(0.01)], [trial(0.5), trial(0.1)], True),  # a random search that has gone on
    ],
)
def test_a_trial_that_may_be_another_one_is_not_matched(before, now, interrupted):
    assert matches(before, now, interrupted=interrupted) == [None] * len(now)


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ("/out", "/out", True),
        ("/student-4", "/student-1", False),
        ("/steps100000", "/steps200000", False),
        ("/data-20200101", "/data-20200102", False),
        ("/out/4711", "/out/4712", False),
        ("/outputs/2020-01-01/12-00-00/seed1", "/outputs/%Y-%m-%d/%H-%M-%S/seed1", True),
        ("/outputs/2020-01-01/12-00-00/seed1", "/outputs/%Y-%m-%d/%H-%M-%S/seed2", False),
        ("/run_0101", "/run_%m%d", True),
        ("/out/v0-20200101-120000", "/out/v1-%Y%m%d-%H%M%S", True),
        ("/out/fold0-20200101-120000", "/out/fold1-%Y%m%d-%H%M%S", False),
        ("/out/v0", "/out/v1", False),
    ],
)
def test_output_folders_may_differ_only_in_the_time(before, now, expected):
    calls = (Call(time.strftime(folder), "train.py:1", "") for folder in (now, before))
    assert is_same_folder(*calls, time.time()) == expected


def sharded_call(model, ranks, rate="0.1", *, whole_shapes=True):
    shards = f"{model}/{ranks}"
    settings = {SHAPES: shards, "hparams.lr": rate}
    whole = model if whole_shapes else ""
    return Call("out", "train.py:9", f"{shards} {rate}", in_loop=True, settings=settings, whole_shapes=whole)


@pytest.mark.parametrize(
    ("before", "now", "continues"),
    [
        (sharded_call("small", 2), sharded_call("small", 3), True),
        (sharded_call("small", 2), sharded_call("large", 3), False),
        (sharded_call("small", 2), sharded_call("small", 3, rate="0.2"), False),
        (sharded_call("small", 2, whole_shapes=False), sharded_call("small", 2), True),  # as 0.5.0 recorded it
    ],
)
def test_a_sharded_model_is_the_same_on_any_number_of_ranks(before, now, continues):
    earlier = [TrainingRecord("first", before, settings=before.settings)]
    call = follow_edits(now, earlier)
    assert (match(call, earlier, ())[0] is not None) == continues
    assert (call.settings == before.settings) == continues
