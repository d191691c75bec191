"""Tells which libraries may hold state of the training, and which are only *services*, such as logging or wandb.

To save a captured loop, zrun follows the script's variables into the objects that they refer to. It need not look
inside a logger, a lock or a process group, because the restarted script recreates those.
"""

import random
import re
import sys
from collections.abc import Sequence
from typing import Final

from zrun.capture.variables.atoms import name_of

SERVICES: Final = (
    # Python's own machinery
    *("typing", "types", "argparse", "dataclasses", "re", "os", "_csv", "_abc", "weakref", "_weakrefset"),
    # Locks and processes
    *("_thread", "filelock", "psutil", "_multiprocessing"),
    *("multiprocessing.synchronize", "multiprocessing.context", "multiprocessing.heap"),
    # Logs, plots and experiment trackers
    *("logging", "loguru", "warnings", "rich", "matplotlib", "tensorboard", "tensorboardX", "torch.utils.tensorboard"),
    *("wandb", "mlflow", "comet_ml", "clearml", "neptune", "aim", "swanlab", "trackio"),
    # Tokenizers
    *("tokenizers", "sentencepiece", "tiktoken"),
    # torch's runtime and compilers
    *("torch.utils.hooks", "torch.profiler", "torch.cuda.streams", "torch.cuda.graphs"),
    *("torch._dynamo", "torch._inductor", "torch._ops", "torch._library", "torch.library", "triton"),
    # Distributed training
    *("torch.distributed.distributed_c10d", "torch.distributed.device_mesh", "torch.distributed.fsdp._fully_shard"),
    *("torch.distributed.tensor", "torch.distributed._composable", "torch._C._distributed_c10d", "zrun"),
)
"""The modules of objects whose state does not reach the training, or that the set-up creates alike every time."""
NAMESPACES: Final = frozenset({"types.SimpleNamespace", "argparse.Namespace"})
"""These classes hold the script's own values, although their modules are among the SERVICES."""
_CONSTANT_TYPES: Final = re.compile(
    r"builtins\.(object|mappingproxy|property|\w+_descriptor|PyCapsule)|operator\.\w+getter|_struct\.Struct"
    r"|(torch|numpy)\.[fi]info|torch\.[\w.]*ScriptFunction|numpy\._ArrayFunctionDispatcher|datetime\.timezone"
    r"|.*\.(cython_function_or_method|pybind11_detail_function_record\w*)|_regex\.Pattern"
)
"""Matches the full names of classes whose instances count as constants, such as `torch.finfo`."""


def is_service(kind: type) -> bool:
    """Whether the instances of a library's class are constants, or belong to one of the SERVICES."""
    name = ".".join(name_of(kind))
    # A WeakKeyDictionary or WeakValueDictionary may hold the script's values too, unlike the rest of `weakref`.
    is_weak_table = name.startswith("weakref.") and name.endswith("Dictionary")
    if is_weak_table or name in NAMESPACES:
        return False

    # SystemRandom draws from the operating system, and so has no state.
    is_constant = _CONSTANT_TYPES.fullmatch(name) or issubclass(kind, random.SystemRandom)
    return bool(is_constant) or is_in(str(kind.__module__), SERVICES)


def is_plain_library(module: str) -> bool:
    """Whether a library's module is neither torch, nor the standard library, nor a service.

    Only such a module is expected to keep state of the training in its globals and closures.
    """
    package = module.partition(".")[0]
    return package != "torch" and package not in sys.stdlib_module_names and not is_in(module, SERVICES)


def is_in(module: str, packages: Sequence[str]) -> bool:
    """Whether the module is one of the packages, or is below one: `os.path` is in `os`, but `osqp` is not."""
    return f"{module}.".startswith(tuple(f"{package}." for package in packages))
