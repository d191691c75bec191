"""Attempts in this process whose resume is verified."""

import gc
from pathlib import Path

import pytest
import torch
from tests.support.restart.starts import settings_of

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import create_heartbeat
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RecordWriter
from zrun.restart.script_saves import hooks
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of

FEATURES = ("checkpoint-tracking", "resume-option", "torch-files", "torch-save", "steps", "batch-ids", "backward-loss")


class Attempt:
    """One attempt of a script with a model of its own, run in the test's process under the real hooks."""

    def __init__(self, rank):
        self.rank, self.events = rank, []
        rank.event_writer = self
        self.path = Path("run/node-0/rank.events").absolute()  # a slow test writes its metrics beside this file
        torch.manual_seed(rank.attempt)
        self.model = torch.nn.Sequential(torch.nn.Linear(20, 20), torch.nn.Linear(20, 20))
        self.optimizers = [torch.optim.SGD(self.model.parameters(), lr=0.001)]

    def end(self):
        """The optimizers of an ended attempt are gone, with its process."""
        for optimizer in self.optimizers:
            optimizer.param_groups.clear()
            optimizer.state.clear()
        self.rank.batch_record.close()
        verifier_of(self.rank).recorder.close()

    def write(self, kind, **fields):
        self.events.append((kind, fields))

    def of(self, kind, key):
        return [fields[key] for one, fields in self.events if one is kind]

    def train(self, steps=1, scale=1.0):
        for _ in range(steps):
            self.model(scale * torch.ones(20)).square().sum().backward()
            for optimizer in self.optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return self

    def fit(self, steps=1):
        """As under a framework, which names its model and announces each step."""
        verifier_of(self.rank).use_model(self.model)
        for _ in range(steps):
            framework_steps_of(self.rank).on_step_begin(0)
            self.train()
        return self

    def save(self, path="last.pt"):
        torch.save(self.model.state_dict(), path)
        return self

    def save_all(self, path="last.pt"):
        torch.save({"model": self.model.state_dict(), "optimizer": self.optimizers[0].state_dict()}, path)
        return self

    def load(self, path="last.pt", without=""):
        state = {name: value for name, value in torch.load(path).items() if not without or without not in name}
        self.model.load_state_dict(state, strict=False)
        return self

    @property
    def outcome(self):
        """The step that it resumed at, whether its weights were equal, and its risks."""
        assert not [text for text in self.of(RankEventKind.WARNING, "message") if "was disabled" in text]
        return (
            self.of(RankEventKind.SESSION, "resumed_step"),
            self.of(RankEventKind.WEIGHTS_CHECKED, "equal"),
            self.of(RankEventKind.RESUME_RISK, "code"),
        )


@pytest.fixture
def start(tmp_path, monkeypatch, install):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(env.RUN_DIR, str(tmp_path / "run"))
    (node := tmp_path / "run" / "node-0").mkdir(parents=True)

    attempts, blocks = [], []

    def start(number, rank=0, world_size=1, **settings):
        for earlier in attempts:
            earlier.end()
        monkeypatch.setenv(env.ATTEMPT_DIR, str(node / f"attempt-{number}"))
        monkeypatch.setenv(env.RESTART_ARGS_DECIDED, "")
        here = RankContext(rank, world_size, number, settings_of(number, **settings))
        create_heartbeat(block := node / f"heartbeat-{number}-{rank}", rank, number, 0.0)
        here.heartbeat = HeartbeatWriter(block)
        blocks.append(here.heartbeat._map)
        here.batch_record = RecordWriter(RunFolder(tmp_path / "run").batch_records(number), rank)
        RunFolder(tmp_path / "run").batch_records(number).mkdir(parents=True, exist_ok=True)
        attempts.append(Attempt(here))
        install(here, *FEATURES)
        return attempts[-1]

    gc.freeze()  # zrun searches the process for optimizers, and must not find those of other tests
    yield start
    gc.unfreeze()
    hooks._installed.clear()
    hooks._keepers.clear()
    for attempt in attempts:
        attempt.end()
    for block in blocks:  # each holds a descriptor, which a real rank keeps until its exit
        block.close()
