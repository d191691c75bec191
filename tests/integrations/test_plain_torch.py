"""Phase detection in unedited torch scripts, on a real rank."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.worker.stage import Stage

from zrun.core.ipc.settings import RankSettings

SCRIPT = """
import io, json, sys, threading, time, torch
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import current_rank

rank, seen = current_rank(), {}
def look(name):
    seen[name] = rank.phase()[0].name + ("+loader" if rank.heartbeat.has_flag(Flag.IN_LOADER) else "")

class Told:
    def __init__(self, name): self.name = name
    def __reduce__(self):
        look(self.name)
        return (str, ())

class Rows(torch.utils.data.Dataset):
    def __len__(self): return 4
    def __getitem__(self, index):
        look("reading")
        return torch.rand(4)

model, teacher = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
def step():
    model(torch.rand(2, 4)).sum().backward()
    optimizer.step()

model.eval()
look("eval before training")
model.train()
step()
look("training")
for _ in torch.utils.data.DataLoader(Rows()): pass
look("read")
torch.save({"a": Told("saving")}, io.BytesIO())
look("saved")
try:
    torch.save({"a": lambda: 0}, io.BytesIO())
except Exception: pass
look("failed to save")
other = threading.Thread(target=lambda: torch.save({"a": Told("saving in a thread")}, io.BytesIO()))
other.start(); other.join()
teacher.eval()
look("teacher in eval mode")
model[1].eval()
look("a layer in eval mode")
model.eval()
look("evaluating")
torch.save({"a": Told("saving within an evaluation")}, io.BytesIO())
teacher.train()
look("still evaluating")
model.train()
look("trained again")
model.eval()
model(torch.rand(2, 4)).sum().backward()
optimizer.step()
look("stepped without train()")
model.train(); model.train()
look("end")
assert torch.nn.Module.train.__module__ == "torch.nn.modules.module", "watched during evaluations only"
model.eval()
del optimizer
rank.poll(at_boundary=False)
look("trained and left in eval mode")
teacher.eval()
look("evaluating after the training")
print(json.dumps(seen))
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> Any:
    stage = Stage(Path(tmp_path_factory.mktemp("plain")), 1)
    stage.script(SCRIPT)
    try:
        assert stage.run("train.py") == 0, stage.story()
        return json.loads("{" + stage.out().splitlines()[-1].partition("{")[2])
    finally:
        stage.end()


def test_a_save_is_a_phase_in_the_thread_that_trains_and_ends_also_by_an_exception(seen: Any) -> None:
    assert (seen["saving"], seen["saved"], seen["failed to save"]) == ("SAVE", "STEP", "STEP")
    assert seen["saving in a thread"] == "STEP"


def test_a_batch_being_read_is_known(seen: Any) -> None:
    assert (seen["training"], seen["reading"], seen["read"]) == ("STEP", "STEP+loader", "STEP")


def test_the_trained_model_in_eval_mode_is_an_evaluation_until_it_trains_again(seen: Any) -> None:
    assert seen["eval before training"] == "SETUP"
    assert seen["evaluating"] == seen["still evaluating"] == "EVAL"
    assert seen["saving within an evaluation"] == "SAVE"
    assert seen["trained again"] == seen["end"] == "STEP"


def test_a_frozen_teacher_or_layer_is_no_evaluation(seen: Any) -> None:
    assert (seen["teacher in eval mode"], seen["a layer in eval mode"]) == ("STEP", "STEP")


def test_what_follows_the_training_is_not_judged_as_an_evaluation_whatever_mode_models_are_in(seen: Any) -> None:
    assert seen["trained and left in eval mode"] == seen["evaluating after the training"] == "OWN"


def test_an_optimizer_that_steps_ends_an_evaluation(seen: Any) -> None:
    assert seen["stepped without train()"] == "STEP"


IN_A_SESSION = """
import torch
from zrun.worker import Session
from zrun.watch.rank.context import current_rank
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
seen = []
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=4):
        model(torch.rand(2, 4)).sum().backward()
        optimizer.step()
        seen.append(current_rank().phase()[0].name)
        if step > 1:
            model.eval()
            seen.append(current_rank().phase()[0].name)
            if step == 2: model.train()
assert seen == ["FIRST_STEP", "STEP", "EVAL", "STEP", "EVAL", "STEP", "EVAL"], seen
"""


def test_an_evaluation_within_a_session_needs_no_name_either(stage: Stage) -> None:
    stage.script(IN_A_SESSION)
    assert stage.run("train.py") == 0, stage.story()


ENDED_WITHIN = """
import torch
from zrun.worker import Session
from zrun.watch.rank.context import current_rank
model, probe = torch.nn.Linear(4, 1), torch.nn.Linear(4, 1)
optimizer, other = (torch.optim.SGD(one.parameters(), lr=0.1) for one in (model, probe))
seen = []
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=3):
        model(torch.rand(2, 4)).sum().backward()
        optimizer.step()
        if step == 2:
            model.eval()
            with run.phase("eval"): model.train()
            seen.append(current_rank().phase()[0].name)
        if step == 3:
            with run.phase("eval"):
                probe(torch.rand(2, 4)).sum().backward()
                other.step()
                seen.append(current_rank().phase()[0].name)
assert seen == ["STEP", "EVAL"], seen
"""


def test_an_evaluation_that_ends_within_its_phase_is_over_and_one_that_trains_a_probe_is_not(stage: Stage) -> None:
    stage.script(ENDED_WITHIN)
    assert stage.run("train.py") == 0, stage.story()


SCALED = """
import torch
from zrun.watch.rank.context import current_rank
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scaler = torch.amp.GradScaler("cpu")
for value in (1.0, float("inf"), 1.0):
    optimizer.zero_grad()
    scaler.scale(model(torch.tensor([[value]])).sum()).backward()
    scaler.step(optimizer)
    scaler.update()
assert scaler.get_scale() < 65536.0, "one was skipped"
assert current_rank().heartbeat.step() == 4, current_rank().heartbeat.step()
"""


def test_a_step_that_grad_scaler_skips_is_a_step(stage: Stage) -> None:
    stage.script(SCALED)
    assert stage.run("train.py") == 0, stage.story()


COMPILED = """
import torch, warnings
warnings.filterwarnings("error", message="Dynamo does not know")
from zrun.watch.rank.context import current_rank
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
step = torch.compile(optimizer.step, backend="eager")
for _ in range(4):
    model(torch.rand(2, 4)).square().mean().backward()
    step()
    optimizer.zero_grad()
assert current_rank().heartbeat.step() == 5, current_rank().heartbeat.step()
"""


@pytest.mark.long
def test_a_compiled_optimizer_counts_steps_without_dynamo_warnings(stage: Stage) -> None:
    stage.script(COMPILED)
    assert stage.run("train.py") == 0, stage.story()


LOADS = """
import torch
from torch.distributed.checkpoint.state_dict import get_state_dict
from zrun.watch.rank.context import current_rank
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
get_state_dict(model, optimizer)
assert optimizer.state and current_rank().phase()[0].name == "SETUP", current_rank().phase()
model(torch.rand(2, 4)).sum().backward()
optimizer.step()
"""


def test_torchs_state_initialization_step_before_a_load_is_not_counted(stage: Stage) -> None:
    stage.script(LOADS)
    assert stage.run("train.py") == 0, stage.story()
    assert stage.heartbeat().read().completed_step == 1


RESUMED = """
import os, torch
from torch.utils.data import DataLoader
from zrun.core.ipc.heartbeat import Flag
from zrun.worker import Session

class Rows(torch.utils.data.Dataset):
    def __len__(self): return 9
    def __getitem__(self, index):
        print("waits for data:", run._context.heartbeat.has_flag(Flag.IN_LOADER))
        return torch.rand(4)

model, train, test = torch.nn.Linear(4, 1), DataLoader(Rows()), DataLoader(torch.rand(2, 4))
optimizer, batches = torch.optim.SGD(model.parameters(), lr=0.1), None
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=4 * run._context.attempt):
        with run.phase("eval"):
            for _ in test: pass
        batches = batches or iter(train)
        model(next(batches)).sum().backward()
        optimizer.step(); optimizer.zero_grad()
"""


def test_a_resumed_session_whose_own_loader_restarts_warns_once(
    make_stage: Callable[..., Stage],
) -> None:
    told = []
    for attempt in (1, 2):
        stage = make_stage(attempt=attempt, settings=RankSettings(allow_changed=["total_steps"]))
        stage.script(RESUMED)
        assert stage.launch("train.py").wait() == 0, stage.story()
        told.append([n["message"] for n in stage.notes("warning") if "starts at the first batch" in n["message"]])
        assert stage.out().count("waits for data: True") == 4
    assert [len(lines) for lines in told] == [0, 1]
