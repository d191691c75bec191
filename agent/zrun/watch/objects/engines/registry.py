"""Finds the adapter of a module, and rejects engines that have none. Imports no engine.

An *engine*, such as DeepSpeed or FSDP1, wraps a model and keeps the training state in tensors of its own. Its *adapter*
gives zrun access to that state.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from torch import nn

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, UsageError
from zrun.watch.objects.engines.adapter import EngineAdapter
from zrun.watch.objects.engines.deepspeed import DeepSpeedAdapter
from zrun.watch.objects.engines.fsdp1 import Fsdp1Adapter

_adapters: Final[dict[str, type[EngineAdapter]]] = {
    "deepspeed.runtime.engine.DeepSpeedEngine": DeepSpeedAdapter,
    "torch.distributed.fsdp.fully_sharded_data_parallel.FullyShardedDataParallel": Fsdp1Adapter,
}
_NEED_ADAPTER: Final = (
    "colossalai.booster.",
    "colossalai.zero.",
    "deepspeed.runtime.bf16_optimizer.",
    "deepspeed.runtime.fp16.",
    "deepspeed.runtime.zero.stage",
    "fairscale.nn.data_parallel.",
    "fairscale.optim.oss.",
    "megatron.core.distributed.",
    "megatron.core.optimizer.",
    "torch.distributed._shard.",
)
"""Modules whose wrappers, optimizers or tensors hide state from Session."""
_WAY_OUT: Final = (
    "remove Session and use the engine's own checkpoints (zrun still watches and restarts the job), "
    "or write an adapter (docs/reference/adapters.md)"
)


def register_adapter(engine: type[nn.Module], adapter: type[EngineAdapter]) -> None:
    """Use `adapter` for the class `engine` and its subclasses. Call it before entering the Session."""
    for argument, base in ((engine, nn.Module), (adapter, EngineAdapter)):
        if not (isinstance(argument, type) and issubclass(argument, base)):
            raise UsageError(
                f"{argument!r} is not a subclass of {base.__name__}", "pass the two classes, not instances"
            )
    _adapters[_full_name(engine)] = adapter
    _adapter_class.cache_clear()


def adapter_of(module: nn.Module) -> EngineAdapter | None:
    kind: type = type(module)
    adapter = _adapter_class(kind)
    return None if adapter is None else adapter(module)


def check_adapters(model: nn.Module) -> None:
    """Raise CheckpointError if an adapter rejects its engine, or does not know this version's internals."""
    for module in model.modules():
        try:
            if (adapter := adapter_of(module)) is None:
                continue
            if (feature := adapter.unsupported()) is not None:
                raise unsupported_error(feature)
            # The results are not needed. These calls fail now, rather than at a save, if the internals have changed.
            for read in (adapter.parameters, adapter.weights, adapter.master_weights, adapter.state_dict):
                list(read())
            adapter.accumulating()
        except (AttributeError, LookupError, TypeError) as error:
            raise unsupported_error(
                f"this version of {type(module).__name__} ({type(error).__name__}: {error})"
            ) from error


def engine_name(models: Iterable[nn.Module]) -> str | None:
    """Return the name of the first engine in these models."""
    for model in models:
        for module in model.modules():
            if adapter := adapter_of(module):
                return adapter.name
    return None


def needs_adapter(value: Any) -> bool:
    """Whether the object has no adapter, although it belongs to an engine that is known to hide state."""
    kind: type = type(value)
    return _adapter_class(kind) is None and any(
        name.startswith(_NEED_ADAPTER) or name.endswith("FullyShardedDataParallel")
        for name in map(_full_name, kind.__mro__)
    )


def unsupported_error(what: str, hint: str = _WAY_OUT) -> CheckpointError:
    return CheckpointError(f"Session cannot restore {what}", hint, code=ErrorCode.UNSUPPORTED_ENGINE)


@lru_cache(maxsize=4096)
def _adapter_class(kind: type) -> type[EngineAdapter] | None:
    return next((_adapters[name] for name in map(_full_name, kind.__mro__) if name in _adapters), None)


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
