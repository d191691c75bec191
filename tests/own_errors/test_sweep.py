"""An exception in any part of zrun leaves a healthy job its weights, or ends it as an error of zrun's. See sweep.py."""

import contextlib
import functools
import random

import pytest
from tests.own_errors.sweep import LOOPS, Point, Sweep, prepared_process

pytestmark = [pytest.mark.extended, pytest.mark.disables_hooks]

SAMPLE_SIZE = 2
CONTAINED = {
    "loop": [Point("zrun.watch.pytorch.backward_loss", "step", 1)],
    "trainer": [
        Point("zrun.state.resize", "set-up", 1),
        Point("zrun.integrations.hf.installers", "step", 1),
        Point("zrun.integrations.hf.plan", "set-up", 1),
        Point("zrun.restart.script_saves.hooks", "start", 1),
    ],
    "lightning": [Point("zrun.integrations.lightning.data_position", "step", 1)],
    "session": [
        Point("zrun.state.audit", "set-up", 1),
        Point("zrun.state.memory", "set-up", 1),
        Point("zrun.watch.objects.digests:sampled_digest", "set-up", 1),
        Point("zrun.state.session.split_check:check_split", "set-up", 1),
    ],
}
"""CI always runs these. Each must end no job, although the other rank goes on to zrun's next exchange."""


@pytest.fixture(scope="module")
def prepared():
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda loop: stack.enter_context(prepared_process(loop)))


def assert_harmless(sweep, points):
    problems = list(filter(None, map(sweep.check, points)))
    assert points
    assert not problems, f"{len(problems)} of {len(points)} points\n" + "\n".join(problems[:5])


@pytest.mark.parametrize("loop", LOOPS)
def test_a_sample(prepared, tmp_path, loop):
    sweep = Sweep(prepared(loop), tmp_path, loop)
    points = sweep.points()
    assert set(CONTAINED[loop]) <= set(points)
    assert_harmless(sweep, CONTAINED[loop] + random.Random(0).sample(points, SAMPLE_SIZE))
    assert not sweep.failures.keys() & CONTAINED[loop]


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("loop", LOOPS)
def test_every_point(prepared, tmp_path, loop):
    sweep = Sweep(prepared(loop), tmp_path, loop)
    assert_harmless(sweep, sweep.points())


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("loop", [loop for loop in LOOPS if loop != "loop"])
def test_every_point_of_a_resume(prepared, tmp_path, loop):
    sweep = Sweep(prepared(loop), tmp_path, loop)
    assert_harmless(sweep, sweep.points(resumes=True))
