"""The next fold of a loop never resumes from the fold before it."""

import pytest
import torch

from zrun.integrations.resume.call_matching import Call, Training, match
from zrun.integrations.resume.framework_checkpoints import describe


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
    finished = Training("a", Call(before, "train.py:9", "model"), finished=True)
    assert (match(Call(now, "train.py:9", "model"), [finished], ())[0] is finished) == same
    assert match(Call(now, "train.py:9", "model", in_loop=True), [finished], ())[0] is None
    assert match(Call(now, "train.py:20", "model"), [finished], ())[0] is None


@pytest.mark.parametrize(("folder", "resumes"), [("out/fold-{}/{}", True), ("out/{1}", False)])
def test_of_several_folds_with_the_time_in_their_folders_only_a_named_one_is_found(folder, resumes):
    def call(fold, time):
        return Call(folder.format(fold, time), "train.py:9", "model", in_loop=True)

    done = Training("a", call(1, "2026-03-01_23-50-00"), finished=True)
    interrupted = Training("b", call(2, "2026-03-01_23-55-00"))
    found = match(call(2, "2026-03-02_00-05-00"), [done, interrupted], ())
    assert found == ((interrupted, []) if resumes else (None, [interrupted]))
    assert match(call(1, "2026-03-02_00-05-00"), [done, interrupted], ())[0] is None


def test_a_finished_training_is_matched_only_outside_a_loop():
    model = torch.nn.Linear(1, 1)
    first, second = [describe("out", model, (), None, {}) for _ in range(2)]
    finished, interrupted = Training("a", first, finished=True), Training("a", first)
    assert match(second, [finished], ()) == (None, [finished])
    assert match(second, [interrupted], ()) == (interrupted, [])
    only = Training("b", describe("out", model, (), None, {}), finished=True)
    assert match(only.call, [only], ()) == (only, [])


def test_a_comprehension_among_the_arguments_is_no_loop():
    assert not describe("out", torch.nn.Linear(1, 1), [rate / 2 for rate in (1, 2)], None, {}).in_loop
