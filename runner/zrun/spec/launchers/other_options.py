"""Advice for the options of other launchers, which people give to zrun in place of torchrun's."""

from typing import Final

from zrun.spec.launchers import deepspeed

_ACCELERATE: Final = (
    *("num-processes", "num-machines", "machine-rank", "main-process-ip", "main-process-port", "same-network"),
    *("config-file", "multi-gpu", "gpu-ids", "cpu", "mixed-precision", "dynamo-backend", "num-cpu-threads-per-process"),
    *("use-deepspeed", "deepspeed-config-file", "zero-stage", "use-fsdp", "use-megatron-lm"),
)
"""The common ones. Only Accelerate itself knows them all, and it takes seconds to import."""
_LAUNCHERS: Final = {
    **dict.fromkeys(deepspeed.PARSER.names, "deepspeed"),
    **dict.fromkeys(_ACCELERATE, "accelerate launch"),
}
_EQUIVALENTS: Final = {
    "num-processes": "nproc-per-node",
    "num-gpus": "nproc-per-node",
    "num-machines": "nnodes",
    "num-nodes": "nnodes",
    "machine-rank": "node-rank",
    "main-process-ip": "master-addr",
    "main-process-port": "master-port",
}


def _advise(name: str, launcher: str) -> str:
    option = f"--{name.replace('-', '_')}"
    otherwise = "put it after the script if it is the script's"
    if name in _EQUIVALENTS:
        otherwise = f"use --{_EQUIVALENTS[name]}"
    return f"it is an option of {launcher}: run `zrun {launcher} {option} …`, or {otherwise}"


ADVICE: Final = {name: _advise(name, launcher) for name, launcher in _LAUNCHERS.items()}
