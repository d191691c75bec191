"""A rank reports a failed last save, and whether the script has saved weights after its last step."""

import pytest

from zrun.formats.script_saves.ledger import Ledger

SCRIPT = """
import io, os, torch
from zrun.worker import Session

def block():
    os.rename("checkpoints", "moved")
    open("checkpoints", "w").close()

def unblock():
    os.remove("checkpoints")
    os.rename("moved", "checkpoints")

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=3):
        {before_update}
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        {after_update}
        if step == 3 and {fails}:
            block()
    {after_loop}
print("the end")
"""
SAVE = "torch.save(model.state_dict(), 'model.pt')"
FAILED = "last-save-failed"
SAVED = "final-weights-saved"


def run(stage, *, fails=True, **lines):
    stage.script(
        SCRIPT.format(fails=fails, **dict.fromkeys(("before_update", "after_update", "after_loop"), "pass") | lines)
    )
    assert stage.run("train.py") == 0, stage.story()
    assert "the end" in stage.out()
    return {note["code"] for note in stage.notes("resume-risk")}


@pytest.mark.parametrize(
    "lines",
    [
        {},
        {"before_update": SAVE},
        {"after_update": f"if step < 3: {SAVE}"},
        {"after_loop": "torch.save({'loss': torch.ones(7)}, 'model.pt'); torch.save(model.state_dict(), io.BytesIO())"},
    ],
)
def test_nothing_has_the_final_weights(stage, lines):
    assert run(stage, **lines) == {FAILED}


@pytest.mark.parametrize(
    "lines",
    [
        {"after_loop": SAVE},
        {"after_update": SAVE},
        {"after_loop": "from safetensors.torch import save_file; save_file(model.state_dict(), 'model.safetensors')"},
        {"after_loop": "import torch.distributed.checkpoint as dcp; dcp.save(model.state_dict(), checkpoint_id='out')"},
        {"after_loop": "unblock(); run.save()"},
    ],
)
def test_the_weights_are_saved_in_another_way(stage, lines):
    assert run(stage, **lines) == {FAILED, SAVED}


def test_a_healthy_job_reports_nothing_and_records_its_export(stage):
    assert run(stage, fails=False, after_loop=SAVE) == set()
    entries = [entry for entry in Ledger(stage.folder, 1, 0).read() if entry["event"] == "final-weights"]
    export = stage.folder / "model.pt"
    fields = {"after_step": 3, "file": str(export), "modified_ns": export.stat().st_mtime_ns}
    assert entries == [{"event": "final-weights", "attempt": 1, "rank": 0, **fields}]
