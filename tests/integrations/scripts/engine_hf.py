"""Trains the named cases with an unedited Trainer, and appends what each step computed to `trace.CASE.RANK`.

Under zrun, FAULTS lists what happens to each case, one after the other: `kill:13` kills the last rank in step 13, and
`term:22` preempts the job there. `kill:13:plain` applies to one case only.
A case that has ended is skipped after a restart, unless REPEAT is set.
"""

import copy
import gc
import hashlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch
from accelerate import DistributedType
from accelerate.state import AcceleratorState, PartialState
from torch import nn
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
FAULTS = [fault.split(":") for fault in os.environ.get("FAULTS", "").split(",") if fault]
ROWS = torch.randn(72, 4, generator=torch.Generator().manual_seed(1))


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return {"x": ROWS[index] + 0.1 * torch.rand(4) + 0.1 * random.random(), "labels": ROWS[index].sum()}


class Stream(torch.utils.data.IterableDataset):
    """It ends in the middle of an accumulation, and has another order in each pass."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return ({"x": x, "labels": x.sum()} for x in ROWS.roll(self.epoch, 0)[: 22 * WORLD])


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.2), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, x, labels):
        output = self.body(x)[:, 0]
        return {"loss": (output - labels).square().mean(), "output": output}


class Average(TrainerCallback):
    """Keeps averaged weights, which it creates when training begins, and counts epochs and their steps."""

    epochs = 0

    def on_epoch_begin(self, args, state, control, **_):
        self.epochs, self.steps = self.epochs + 1, 0

    def on_train_begin(self, args, state, control, model, **_):
        self.weights = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}

    def on_step_end(self, args, state, control, model, **_):
        self.steps += 1
        for name, parameter in model.named_parameters():
            self.weights[name].lerp_(parameter.detach(), 1 / (self.epochs + self.steps))


class Distilling(Trainer):
    """Its teacher follows the model, it reuses earlier batches, and its sampler shuffles with the global generator."""

    earlier = ()

    def _get_train_sampler(self, *_):
        return torch.utils.data.SubsetRandomSampler(range(len(ROWS)))

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        loss = outputs["loss"] + (outputs["output"] - self.teacher(**inputs)["output"]).square().mean()
        if model.training:
            self.earlier = [*self.earlier, dict(inputs)][-5:]
            loss = loss * (1 + self.earlier[0]["x"].mean().abs())
            for own, new in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
                own.data.lerp_(new.data, 0.2)
        return (loss, outputs) if return_outputs else loss


class Watch(TrainerCallback):
    def __init__(self, case):
        self.case, self.preempted = case, False

    def on_step_begin(self, args, state, control, **_):
        for kind, step, *only in FAULTS:
            if only not in ([], [self.case]):
                continue
            marker = Path(f"fault.{self.case}.{kind}.{step}")
            if int(step) == state.global_step + 1 and RANK == WORLD - 1 and not marker.exists():
                marker.touch()
                globals()[kind]()

    def on_step_end(self, args, state, control, model, **_):
        write(self.case, state.global_step, [state.epoch, digest(model.parameters())])

    def on_log(self, args, state, control, **_):
        state.log_history[-1]["rank"] = RANK


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def term():
    """Wait for the request, so that the few remaining steps cannot outrun it."""
    os.kill(os.getpid(), signal.SIGTERM)
    while sys.modules["zrun.watch.rank.context"].current_rank().stop_request() is None:
        time.sleep(0.02)


def fail():
    """One error inside zrun, on one rank."""
    saver = sys.modules["zrun.state.saves.state_saver"].StateSaver
    snapshot = saver.snapshot

    def failing(*_, **__):
        saver.snapshot = snapshot
        return 1 / 0

    if snapshot.__name__ != failing.__name__:
        saver.snapshot = failing


def zero3_shard(parameter):
    """Without its padding, which DeepSpeed 0.18 leaves uninitialized."""
    return parameter.ds_tensor[: max(0, parameter.ds_numel - RANK * parameter.ds_tensor.numel())]


def digest(tensors):
    shards = (zero3_shard(one) if hasattr(one, "ds_tensor") else one for one in tensors)
    shards = (one.to_local() if hasattr(one, "to_local") else one for one in shards)
    return hashlib.sha256(repr([one.tolist() for one in shards]).encode()).hexdigest()[:16]


def write(case, key, value):
    with Path(f"trace.{case}.{RANK}").open("a") as file:
        file.write(json.dumps([key, value]) + "\n")


def zero(stage):
    sizes = dict.fromkeys(("train_micro_batch_size_per_gpu", "gradient_accumulation_steps"), "auto")
    config = sizes | {"zero_optimization": {"stage": stage}, "gradient_clipping": "auto"}
    config["fp16"] = {"enabled": False}  # without this, transformers 4 casts the inputs to fp16
    return {"deepspeed": config, "use_cpu": False, "optim": "adamw_torch"}


def fsdp(version):
    config = {"version": version, "auto_wrap_policy": "NO_WRAP", "state_dict_type": "FULL_STATE_DICT"}
    config |= {"cpu_ram_efficient_loading": False, "sync_module_states": False}
    return {"fsdp": True, "fsdp_config": config, "optim": "adamw_torch", "save_strategy": "no"}


def allow_cpu(case):
    """Accelerate starts DeepSpeed and FSDP only on accelerators."""
    if case.startswith("zero"):
        os.environ["DS_ACCELERATOR"] = "cpu"
        import deepspeed

        gc.freeze()  # DeepSpeed collects garbage many times per engine
        deepspeed.ops.__compatible_ops__ = {"deepspeed_shm_comm": False}  # use gloo, and compile nothing
        deepspeed.init_distributed("gloo")
        PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    if case.startswith("fsdp"):

        def as_fsdp(self, *args, original=AcceleratorState.__init__, **kwargs):
            original(self, *args, **kwargs)
            if kwargs.get("fsdp_plugin") is not None:
                self.distributed_type, self.fsdp_plugin = DistributedType.FSDP, kwargs["fsdp_plugin"]
                self.device = torch.device("cpu")

        AcceleratorState.__init__ = as_fsdp


EVALUATED = {"eval_strategy": "steps", "eval_steps": 5, "eval_on_start": True, "load_best_model_at_end": True}
CASES = {
    "plain": {},
    "distilling": EVALUATED | {"gradient_accumulation_steps": 2, "ddp_find_unused_parameters": False},
    "stream": {"gradient_accumulation_steps": 2},
    "workers": {"dataloader_num_workers": 1},
    "epoch-end": {"per_device_train_batch_size": 6 // WORLD, "save_strategy": "no"},
    "early": EVALUATED | {"metric_for_best_model": "step", "greater_is_better": False},
    "callback": {},
    "batch-search": {"auto_find_batch_size": True},
    "zero2": zero(2),
    "zero3": zero(3),
    "fsdp1": fsdp(1),
    "fsdp2": fsdp(2),
}


def train(case):
    allow_cpu(case)
    options = {"max_steps": 30, "save_steps": 10, "logging_steps": 7, "per_device_train_batch_size": 2, "use_cpu": True}
    args = TrainingArguments(
        f"out/{case}", report_to=[], disable_tqdm=True, learning_rate=0.01, **options | CASES[case]
    )
    torch.manual_seed(0)
    model, average, callbacks = Net(), Average(), [Watch(case)]
    if case == "distilling":
        callbacks += [average, *([Average()] if RANK == 0 else [])]
    if case == "early":
        callbacks.append(EarlyStoppingCallback(3))
    if case == "callback":
        from zrun.integrations.hf import ZrunCallback

        callbacks.append(ZrunCallback())
    trainer = (Distilling if case == "distilling" else Trainer)(
        model,
        args,
        train_dataset=Stream() if case == "stream" else Noisy(),
        eval_dataset=[{"x": x, "labels": x.sum()} for x in ROWS[:8]],
        compute_metrics=lambda _: {"step": trainer.state.global_step},
        callbacks=callbacks,
    )
    if case == "distilling":
        trainer.teacher = copy.deepcopy(model).requires_grad_(False).eval()
    result = trainer.train()
    Path(f"runtime.{case}.{RANK}").write_text(str(result.metrics["train_runtime"]))
    logs = [
        {k: v for k, v in log.items() if "time" not in k and "second" not in k} for log in trainer.state.log_history
    ]
    averaged = digest(average.weights.values()) if case == "distilling" else None
    write(case, "end", [result.global_step, digest(model.parameters()), averaged, torch.rand(1).item()])
    Path(f"history.{case}.{RANK}").write_text(json.dumps(logs))


if __name__ == "__main__":
    for name in sys.argv[1:]:
        if os.environ.get("REPEAT") or not Path(f"done.{name}").exists():
            train(name)
            torch.distributed.barrier() if WORLD > 1 else None
            Path(f"done.{name}").touch()
