"""The rule that the user's checkpoints are never worse off than under torchrun."""

import json

PATTERNS = ("output/checkpoint-*", "lightning_logs/*/checkpoints/*.ckpt", "checkpoint*.pt")
"""What the scripts, and their users, take for a checkpoint."""
SAVES_EVERY = {"lightning": 10}
"""In steps, for the scripts that differ from witness.SAVE_STEPS."""
KEEP_ALL = ("trainer", "adapter")
"""Trainer's limit is the number of its regular saves, so an extra one that counted would evict the first."""


def check_user_checkpoints(story, run, reference_folder):
    ours = _load_all(run.job.folder)
    for name, steps in _load_all(reference_folder).items():
        assert steps <= ours.get(name, set()), f"torchrun leaves {name}"
    every = SAVES_EVERY.get(story.script, 20)
    left = set().union(*ours.values())
    assert {step for step in run.requested if step % every} <= left, "a save that the user requested is gone"
    for steps in (left, *(own_steps for _, own_steps in run.stops.values())):
        unrequested = {step for step in steps if step % every} - set(run.requested)
        assert len(unrequested) <= 1, f"extra saves pile up: {sorted(steps)}"
        if story.script in KEEP_ALL:
            assert set(range(every, max(steps) + 1, every)) <= steps, f"a regular save is gone: {sorted(steps)}"
    assert list(run.job.folder.glob("**/.zrun-unfinished-*")) == []


def _load_all(folder):
    """Name -> its steps. Lightning may have the same name in the folders of several attempts."""
    found = {}
    for path in (path for pattern in PATTERNS for path in folder.glob(pattern)):
        found.setdefault(path.name, set()).add(_load_directory(path) if path.is_dir() else _load_file(path))
    return found


def _load_file(path):
    import torch

    saved = torch.load(path, map_location="cpu")
    return saved.get("global_step") or saved["step"]


def _load_directory(folder):
    """Read Trainer's files. It writes trainer_state.json last."""
    import safetensors.torch
    import torch

    files = [path for path in folder.rglob("*") if path.is_file()]
    for part in ("model", "optimizer", "scheduler", "rng_state"):
        assert [path for path in files if part in str(path.relative_to(folder))], f"{folder} has no {part}"
    for path in files:
        if path.suffix == ".safetensors":
            safetensors.torch.load_file(path)
        elif path.suffix == ".distcp":
            assert path.with_name(".metadata").exists(), path
        elif path.suffix in {".pt", ".pth"}:
            torch.load(path, map_location="cpu", weights_only=False)
    return json.loads((folder / "trainer_state.json").read_text())["global_step"]
