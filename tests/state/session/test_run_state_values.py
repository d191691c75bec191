"""`run.state` saves small tensors, refuses at the assignment what it cannot save, and otherwise acts as a dict."""

import copy
import json
import pickle
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
import yaml
from tests.support.state.scripts import Run, loop

from zrun.core.errors import UsageError
from zrun.state.tensors.values import encode
from zrun.worker import Session


@pytest.fixture(scope="module", autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def test_tensors_come_back_with_their_bits_and_without_their_graph(run):
    step = """
    if run.step == 3:
        run.state["loss"] = model(batch).sum()
        run.state["nested"] = {"a": [(torch.tensor([1 / 3, float("nan")], dtype=torch.bfloat16), 2)]}
        run.state["other"] = [torch.arange(6).view(2, 3).T, torch.tensor(True), torch.zeros(0, 2), torch.ones(16384)]
        run.state["leaf"] = torch.ones(2, requires_grad=True)
    if run.step in (3, 6):
        seen.append(dict(run.state))
    """
    assert run.attempt(loop(step=step), save=5) + run.attempt(loop(step=step)) == []
    saved, restored = run.seen[0], run.seen[-1]
    torch.testing.assert_close(restored, saved, rtol=0, atol=0, equal_nan=True)
    assert restored["loss"] is not saved["loss"]
    assert (restored["loss"].requires_grad, restored["leaf"].requires_grad) == (False, True)


WITH_BLOCK = """
model, optimizer, _ = build()
worst = torch.tensor(9.0)
early = torch.zeros(2)
run = Session(model=model, optimizer=optimizer)
run.state["early"] = early
with run:
    counts = run.state.setdefault("counts", torch.zeros(2))
    total = torch.zeros(())
    run.state["pair"] = (total, "total")
    run.state["best"] = worst
    run.state["best bias"] = model[1].bias.detach()
    late = run.state.get("late")
    for step in run.steps(20):
        fault(run)
        learn(model, optimizer, torch.ones(4, 4))
        if step == 2:
            run.state["best"] = torch.tensor(0.5)
            run.state["best bias"] = model[1].bias.detach().clone()
            late = run.state["late"] = torch.zeros(())
        for tensor in (early, counts, total, late):
            if tensor is not None:
                tensor += step
    seen.append([dict(run.state), early, counts, total, late, worst, model.state_dict()])
"""
EPOCHS = """
model, optimizer, loader = build()
worst = torch.tensor(9.0)
counts = torch.zeros(2)
run = Session(model=model, optimizer=optimizer, data=loader)
run.state.update(counts=counts, zeroed=torch.zeros(()))
for epoch in run.epochs(2):
    total = run.state["total"] = torch.zeros(())
    zeroed = run.state["zeroed"].zero_()
    run.state["best"] = worst
    for batch in run.batches():
        fault(run)
        learn(model, optimizer, batch)
        run.state["best"] = run.state["best"] / 2
        for tensor in (counts, total, zeroed):
            tensor += run.step
seen.append([dict(run.state), counts, total, zeroed, worst])
"""


@pytest.mark.parametrize("script", [WITH_BLOCK, EPOCHS], ids=["with", "epochs"])
def test_a_tensor_that_the_script_changes_in_place_is_filled_and_a_constant_is_not(run, tmp_path, script):
    undisturbed = Run(tmp_path / "undisturbed")
    undisturbed.attempt(script)
    assert run.attempt(script, save=5) + run.attempt(script, save=13) + run.attempt(script, save=16) == []
    assert run.attempt(script) == []
    assert len(run.seen) == 1
    for seen in (run.seen, undisturbed.seen):
        seen[0][0].pop("pair", None)
    torch.testing.assert_close(run.seen, undisturbed.seen, rtol=0, atol=0)


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("ZRUN_CHECKPOINT_DIR", str(tmp_path))
    return Session(model=torch.nn.Linear(1, 1)).state


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (torch.zeros(16385), "run.state/key is a tensor of 65540 bytes"),
        (torch.eye(2).to_sparse(), "no plain, dense tensor"),
        (torch.zeros(1, device="meta"), "no plain, dense tensor"),
        (np.zeros(2), "NumPy array"),
        ({"best": [1, Path()]}, "run.state/key/best/1 is a pathlib"),
        ([*range(10_000), object()], "run.state/key/10000 is a builtins.object"),
        ({Path(): 1}, r"run.state/key \(a key\)"),
        ({Path()}, "pathlib"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_a_save_would_refuse_is_refused_at_once(state, value, words):
    for assign in (state.__setitem__, state.setdefault, lambda key, value: state.update({key: value})):
        with pytest.raises(UsageError, match=words):
            assign("key", value)
    with pytest.raises(UsageError, match=words):
        state |= {"key": value}
    assert state == {}


def test_a_new_dict_is_checked_and_stays_the_scripts_own(run):
    with pytest.raises(UsageError, match="state/key"):
        run.attempt(loop(step="run.state = {'key': object()}"))
    script = loop(
        "own = {}", "if run.step == 1: run.state = own\nown['step'] = run.step\nseen.append(run.state is own)"
    )
    run.attempt(script, crash=3)
    assert run.seen == [True, True]


def test_an_unsavable_item_of_a_list_is_still_reported(run):
    step = "run.state.setdefault('rows', []).append(torch.zeros(20000))"
    assert "run.state/rows/0 is a tensor of 80000 bytes" in run.attempt(loop(step=step), crash=4, strict=False)[0]


def test_nothing_is_refused_after_the_loop(run):
    assert run.attempt(EPOCHS + "run.state['model'] = model\nseen.append('done')") == []
    assert run.seen[-1] == "done"


def test_nothing_is_refused_without_zrun(monkeypatch):
    monkeypatch.delenv("ZRUN_CHECKPOINT_DIR", raising=False)
    state = Session(model=torch.nn.Linear(1, 1)).state
    state["path"] = Path()
    assert state == {"path": Path()}


def test_other_code_can_use_it_as_a_plain_dict(state, tmp_path):
    state.update({"best": np.float64(0.5), 3: defaultdict(lambda: 0)}, losses=[1.0])
    del state[3]
    state["best"] = 0.5
    plain = {"best": 0.5, "losses": [1.0]}
    torch.save({"state": state}, tmp_path / "own.pt")

    assert torch.load(tmp_path / "own.pt", weights_only=True) == {"state": plain}
    assert b"zrun" not in pickle.dumps(state)
    for write in (json.dumps, yaml.safe_dump, yaml.dump, repr, lambda value: encode(value, "extra")):
        assert write(state) == write(plain)
    for copied in (state.copy(), copy.copy(state), copy.deepcopy(state), state | {}, type(state)(state)):
        assert copied == plain
        copied["path"] = Path()
