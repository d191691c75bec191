"""Checkpoints in Trainer's layout."""

import json
import zipfile
from pathlib import Path

from zrun.formats.checkpoint import seal
from zrun.formats.checkpoint.safetensors import Entry, encode_header


def checkpoint(output: Path, step: int, *, job: str | None = "toy-1") -> Path:
    """As Trainer writes it with one rank; `job` None: nobody sealed it."""
    folder = output / f"checkpoint-{step}"
    folder.mkdir(parents=True)
    (folder / "trainer_state.json").write_text(json.dumps({"global_step": step}))
    (folder / "model.safetensors").write_bytes(encode_header([Entry("w", "F32", [2], 8)], {}) + bytes(8))
    for name in ("optimizer.pt", "scheduler.pt", "rng_state.pth"):
        with zipfile.ZipFile(folder / name, "w") as archive:
            archive.writestr("data.pkl", b"x")
    if job is not None:
        seal.seal_checkpoint(folder, job=job, attempt=1, step=step, world_size=1)
    return folder
