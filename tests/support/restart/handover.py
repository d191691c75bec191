"""A script that takes its checkpoint from the command line."""

import argparse
import sys
from pathlib import Path

import pytest
import torch


def save(attempt, step, *names):
    for name in names:
        path = Path(name.format(step))
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".json":
            path.write_text("{}")
        elif "optim" in path.name:
            torch.save(attempt.optimizers[0].state_dict(), path)
        else:
            attempt.save(path)


def run(attempt, *names):
    """Saves after steps 2 and 4, and is killed after step 5."""
    for step in (2, 4):
        save(attempt.train(2), step, *names)
    return attempt.train()


@pytest.fixture
def parse(monkeypatch):
    def parse(*options, words=()):
        monkeypatch.setattr(sys, "argv", ["train.py", *words])
        parser = argparse.ArgumentParser()
        for name, settings in options:
            parser.add_argument(name, **settings)
        value = next(iter(vars(parser.parse_args()).values()))
        return value.removeprefix(f"{Path.cwd()}/") if isinstance(value, str) else value

    return parse


FOLDERS = ["out/checkpoint-{}/model.pt", "out/checkpoint-{}/optimizer.pt"]
