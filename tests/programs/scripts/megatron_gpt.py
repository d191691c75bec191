"""Runs Megatron-LM's pretrain_gpt.py, which must be on the path, with a GPT of two layers on mock data."""

import functools
import runpy
import sys
import typing

import steering
import torch
import typing_extensions

typing.override = typing_extensions.override  # Megatron needs Python 3.12 only for this
torch.jit.script = lambda function: function  # torch no longer has it
LOAD_FROM_BYTES = torch.storage._load_from_bytes

from megatron.training import training  # noqa: E402

torch.storage._load_from_bytes = LOAD_FROM_BYTES  # this torch refuses Megatron's replacement

ARGUMENTS = f"""
    --num-layers 2 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --max-position-embeddings 16
    --micro-batch-size 2 --global-batch-size 4 --train-iters {steering.STEPS} --lr 1e-3 --log-interval 1
    --mock-data --tokenizer-type NullTokenizer --vocab-size 127 --num-workers 0 --eval-interval 6 --eval-iters 1
    --save saves --load saves --save-interval {steering.INTERVAL}
    --transformer-impl local --no-persist-layer-norm --no-gradient-accumulation-fusion --no-masked-softmax-fusion
    --no-bias-gelu-fusion --no-bias-dropout-fusion --no-rope-fusion --hidden-dropout 0 --attention-dropout 0
"""
LAYOUTS = {
    "tensor": "--tensor-model-parallel-size 2",
    "pipeline": "--pipeline-model-parallel-size 2",
    "asynchronous": "--async-save --async-strategy mcore",
}


@functools.wraps(training.training_log)
def log(losses, totals, rate, step, *args, original=training.training_log, **kwargs):
    result = original(losses, totals, rate, step, *args, **kwargs)
    steering.logged(step, losses["lm loss"].item() if losses else None)
    return result


def save(step, *args, original=training.save_checkpoint, **kwargs):
    if steering.ROTATES and step == 6:
        raise OSError("the disk hiccups")
    return original(step, *args, **kwargs)


if __name__ == "__main__":
    training.save_checkpoint = save
    training.training_log = log
    sys.argv += [*ARGUMENTS.split(), *LAYOUTS.get(steering.LAYOUT, "").split()]
    sys.argv += ["--save-retain-interval", "8"] if steering.ROTATES else []
    runpy.run_module("pretrain_gpt", run_name="__main__")
