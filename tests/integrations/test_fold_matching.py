"""The next fold of a loop never resumes from the fold before it."""

import torch

from zrun.integrations.resume.automatic import describe
from zrun.integrations.resume.call_matching import Training, match


def test_a_finished_training_is_matched_only_outside_a_loop():
    model = torch.nn.Linear(1, 1)
    first, second = [describe("out", model, (), None) for _ in range(2)]
    finished, interrupted = Training("a", first, finished=True), Training("a", first)
    assert match(second, [finished], ()) == (None, [finished])
    assert match(second, [interrupted], ()) == (interrupted, [])
    only = Training("b", describe("out", model, (), None), finished=True)
    assert match(only.call, [only], ()) == (only, [])
