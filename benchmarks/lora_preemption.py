"""Measures the save at a preemption of an unedited Trainer that trains low-rank adapters. It is the job's first save.

    python -m benchmarks.lora_preemption [--layers N] [--steps N]

Three jobs of one rank each get SIGTERM after the same number of steps:

    complete    sets checkpoint.keep.last, so its checkpoint has the base model. That holds up to 1 GiB, or 19 layers.
    pretrained  loads the base model with from_pretrained, on default settings.
    no files    builds a random base model, on default settings. zrun stores that once, during the first steps.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

SCRIPT = """
import sys, time
from pathlib import Path
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

source, layers, steps = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])

class LowRank(torch.nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base
        self.down = torch.nn.Linear(base.in_features, 8, bias=False)
        self.up = torch.nn.Linear(8, base.out_features, bias=False)

    def forward(self, x):
        return self.base(x) + self.up(self.down(x))

class Pace(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        time.sleep(0.1)
        if state.global_step == steps:
            Path("ready").touch()

sizes = {"vocab_size": 1024, "hidden_size": 1024, "intermediate_size": 2816, "num_attention_heads": 8}
config = LlamaConfig(num_hidden_layers=layers, **sizes)
if source != "random" and not Path(source).exists():
    LlamaForCausalLM(config).save_pretrained(source)
model = LlamaForCausalLM(config) if source == "random" else LlamaForCausalLM.from_pretrained(source)
model.requires_grad_(False)
for layer in model.model.layers:
    layer.self_attn.q_proj = LowRank(layer.self_attn.q_proj)
    layer.self_attn.v_proj = LowRank(layer.self_attn.v_proj)
arguments = TrainingArguments(
    "out", use_cpu=True, max_steps=10_000, per_device_train_batch_size=1, save_strategy="no", report_to=[]
)
data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(1024, (256, 2))]
Trainer(model, arguments, train_dataset=data, callbacks=[Pace()]).train()
"""


class Result(NamedTuple):
    saved_bytes: int
    save_s: float
    exit_s: float
    on_disk: int


def preempt(folder: Path, arguments: list[str], settings: list[str]) -> Result:
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    env = os.environ | {"XDG_STATE_HOME": str(folder / "state"), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    command = [Path(sys.executable).with_name("zrun"), *settings, "--nproc-per-node", "1", "train.py", *arguments]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log) as job,
    ):
        while not (folder / "ready").exists() and job.poll() is None:
            time.sleep(0.02)
        started = time.perf_counter()
        job.terminate()
    exit_s = time.perf_counter() - started
    assert job.returncode == 105, (folder / "log").read_text()
    (run_dir,) = folder.glob("runs/*/")
    events = map(json.loads, (run_dir / "events.jsonl").read_text().splitlines())
    (saved,) = [event for event in events if event.get("decision") == "checkpoint"]
    on_disk = sum(file.stat().st_size for file in run_dir.glob("checkpoints/**/*.safetensors"))
    return Result(saved["bytes"], saved["seconds"], exit_s, on_disk)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", default="16", help="each has 51 MB")
    parser.add_argument("--steps", default="20")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as top:
        base = str(Path(top, "base"))
        jobs = {
            "complete": (base, ["--set", "checkpoint.keep.last=1"]),
            "pretrained": (base, []),
            "no files": ("random", []),
        }
        results: dict[str, Result] = {}
        for name, (source, settings) in jobs.items():
            one = preempt(Path(top, name.replace(" ", "-")), [source, options.layers, options.steps], settings)
            results[name] = one
            whole = results["complete"]
            print(
                f"{name:10}  saved {one.saved_bytes / 1e6:6.1f} MB ({one.saved_bytes / whole.saved_bytes:.3f} x) "
                f"in {one.save_s:.2f} s ({one.save_s / whole.save_s:.2f} x); SIGTERM to exit {one.exit_s:.1f} s; "
                f"on disk {one.on_disk / 1e6:.1f} MB",
                flush=True,
            )


if __name__ == "__main__":
    main()
