"""`run.state` is readable on entering the Session, and ends up as in an uninterrupted run."""

import pytest
import torch

from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank.context import RankContext
from zrun.worker import Session


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Runs one attempt that saves every step. Returns what it read on entry, and the final state."""
    monkeypatch.setenv("ZRUN_CHECKPOINT_DIR", str(tmp_path))
    monkeypatch.setattr("zrun.state.session.loop.ensure_group", lambda *_: (0, 1))
    monkeypatch.setenv("ZRUN_RESUME_STEP", "0")

    def attempt(until):
        monkeypatch.setattr("zrun.watch.rank.context._here", [RankContext(0, 1, 0, RankSettings(save_every_steps=1))])
        with Session(model=torch.nn.Linear(2, 2)) as run:
            on_entry = run.state.get("last")
            history = run.state.setdefault("history", [])
            history.append("start")
            run.state["total"] = 0
            run.state["train"] = run.state["eval"] = []
            for step in run.steps():
                if step > until:
                    break
                history.append(step)
                run.state["total"] += step
                run.state["train"] = [*run.state["train"], step]
                run.state["last"] = step
        return on_entry, run.state

    return attempt


FINAL = {"history": ["start", 1, 2, 3], "total": 6, "train": [1, 2, 3], "eval": [], "last": 3}


def test_values_and_references_taken_before_the_loop_survive_a_resume(train, capsys):
    assert train(until=2)[0] is None
    assert train(until=3) == (2, FINAL)
    assert "resume risk" not in capsys.readouterr().err


def test_values_read_from_a_checkpoint_that_turns_out_damaged_are_reported(train, tmp_path, capsys):
    train(until=2)
    shard = tmp_path / "step-000002" / "rank-0.safetensors"
    data = shard.read_bytes()
    shard.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert train(until=3) == (2, FINAL)
    assert "[run-state-replaced]: the job resumed at step 1" in capsys.readouterr().err
