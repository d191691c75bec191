"""torch.compile does the same in a rank as in a plain Python process."""

import json
import sys
from pathlib import Path

from tests.forking import starts

from zrun.core.ipc.heartbeat import Flag

SCRIPT = Path(__file__).with_name("compiled.py")


def test_frames_graphs_and_breaks_are_those_of_plain_python_and_steps_are_still_counted(stage):
    assert stage.run(SCRIPT, "rank.json") == 0, stage.story()
    plain = starts.run([sys.executable, str(SCRIPT), "plain.json"], cwd=stage.folder)
    assert plain.returncode == 0, plain.stderr
    rank, expected = (json.loads((stage.folder / f"{name}.json").read_text()) for name in ("rank", "plain"))
    assert rank["dynamo"] == expected["dynamo"]
    assert all(case["graphs"] for case in expected["dynamo"].values())
    assert rank["steps"] == dict.fromkeys(expected["steps"], 4)
    assert stage.notes("warning") == []
    heartbeat = stage.heartbeat().read()
    assert Flag.RECORDER in heartbeat.flags
    assert heartbeat.collectives_entered >= 8


LISTENERS = """
import torch
from compiled_optimizer import Descent
from zrun.core.hooks import optimizer_steps, patches
from zrun.core.hooks.table import BEFORE_STEP

weight = torch.ones(1, requires_grad=True)
weight.grad = torch.ones(1)
for optimizer in (torch.optim.SGD([weight], lr=0.1), Descent([weight])):
    seen, before, acquired = [], weight.item(), patches.acquire("snapshot-overlap")
    acquired.on_step(BEFORE_STEP, lambda _: seen.append(weight.item()))
    step = torch.compile(optimizer.step, backend="eager")
    step()
    assert optimizer_steps.may_notify_after_update(optimizer) == (seen != [before]) == isinstance(optimizer, Descent), seen
    acquired.remove()

acquired.on_step(BEFORE_STEP, lambda _: 1 / 0, optional=False)
try:
    step()
    step()
except ZeroDivisionError:
    raise SystemExit(7)
"""


def test_a_listener_knows_whether_it_runs_before_a_compiled_update_and_its_error_is_not_lost(stage):
    text = SCRIPT.read_text()
    stage.script(
        f"import torch\n{text[text.index('class Descent') : text.index('class Model')]}", "compiled_optimizer.py"
    )
    assert stage.run(stage.script(LISTENERS)) == 7, stage.story()


def test_a_listener_can_wait_for_the_closure():
    import torch

    from zrun.core.hooks import patches
    from zrun.core.hooks.table import BEFORE_STEP

    weight, seen = torch.zeros(1, requires_grad=True), []
    weight.grad, optimizer = torch.ones(1), torch.optim.SGD([weight], lr=1)
    acquired = patches.acquire("snapshot-overlap")
    acquired.on_step(BEFORE_STEP, lambda _: seen.append("early"))
    acquired.on_step(BEFORE_STEP, lambda _: seen.append(weight.item()), after_closure=True)
    loss = optimizer.step(closure=lambda: seen.append("closure") or 7)
    optimizer.step()
    acquired.remove()
    assert (loss, seen) == (7, ["early", "closure", 0, "early", -1])
