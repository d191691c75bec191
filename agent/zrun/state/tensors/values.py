"""Encodes Python values as JSON losslessly and without pickle. Tensors are stored separately by name.

Floats round-trip exactly, including NaN and infinities. Tuples, sets, deques, Counters and dicts with non-string keys
are tagged. An unsupported type raises an error that names its key. A declared secret is stored as a reference.
"""

import collections
import math
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.core.ipc.rank_secrets import hide_in_state, reveal_in_state
from zrun.watch.objects.digests import is_array
from zrun.watch.objects.proxies import is_dead_proxy
from zrun.watch.objects.shards import Replication, Shard, is_wrapper, make_shard

_TAG: Final = "~"
"""A one-key dict whose key has this prefix is a tagged value. A user dict of that form is escaped with a tag."""

_MAPPINGS: Final[dict[type, str]] = {dict: "dict", collections.OrderedDict: "ordered", collections.Counter: "counter"}
_AS_IS: Final = frozenset({bool, int})
_FACTORIES: Final[dict[str, Callable[[], Any]]] = {kind.__name__: kind for kind in (int, float, str, list, dict, set)}
"""Supported defaultdict factories. Any other defaultdict is restored as a dict."""


def encode(value: Any, where: str, tensors: dict[str, torch.Tensor] | None = None) -> Any:
    """Return `value` as plain JSON. `where` is its path in the state, which names its tensors and appears in errors.

    Tensors are added to `tensors`, and are refused if that is None. With `where="opt"`, the value
    {"betas": (0.9, 0.99), "avg": tensor} becomes {"betas": {"~tuple": [0.9, 0.99]}, "avg": {"~tensor": "opt/avg"}}.
    """
    kind = type(value)
    if value is None or kind in _AS_IS:
        return value
    if kind is torch.Tensor and tensors is not None:  # most of an optimizer's values
        return _add_tensor(value, where, tensors)
    if kind is str:
        # This replaces the job's declared secrets with references, which `reveal_in_state` resolves.
        return hide_in_state(value, where.rpartition("/")[2])
    if is_dead_proxy(value):
        raise CheckpointError(f"{where} is a weak proxy whose object is gone")
    if isinstance(value, float) and (kind is float or kind.__module__ == "numpy"):
        number = float(value)
        return number if math.isfinite(number) else {"~float": repr(number)}

    if kind is list:
        return _encode_all(value, where, tensors)
    if isinstance(value, dict):
        return _encode_mapping(value, where, tensors)
    if isinstance(value, torch.Tensor):  # what the fast path above has left, such as a Parameter
        if tensors is None:
            raise CheckpointError(f"{where} is a tensor, which cannot be saved in this place")
        if torch.nn.parameter.is_lazy(value):
            raise CheckpointError(f"{where} is uninitialized", hint="run one forward pass before the Session")
        if is_wrapper(value):
            return _encode_wrapper(value, where, tensors)
        return _add_tensor(value, where, tensors)

    tagged = _encode_other(value, where, tensors)
    if tagged is None:
        raise CheckpointError(
            f"{where} is a {kind.__module__}.{kind.__qualname__}, which a checkpoint cannot hold without pickle",
            hint="keep numbers, strings, lists, dicts or tensors in the state, or give the object a state_dict()",
        )
    return tagged


def _add_tensor(tensor: torch.Tensor, name: str, tensors: dict[str, torch.Tensor]) -> dict[str, str]:
    # Two paths can read alike, as in {"val/loss": a, "val": {"loss": b}}. The later tensor then gets a longer name.
    while name in tensors:
        name += "~"
    tensors[name] = tensor
    return {"~tensor": name}


def _encode_all(values: Iterable[Any], where: str, tensors: dict[str, torch.Tensor] | None) -> list[Any]:
    return [encode(item, f"{where}/{index}", tensors) for index, item in enumerate(values)]


def _encode_mapping(value: dict[Any, Any], where: str, tensors: dict[str, torch.Tensor] | None) -> Any:
    kind = type(value)
    tag = _MAPPINGS.get(kind)
    if tag is None and kind is not collections.defaultdict:
        raise CheckpointError(f"{where} is a {kind.__module__}.{kind.__qualname__}; only plain dicts can be saved")
    # A plain dict with only string keys stays a JSON object. Others become pairs: {1: "a"} is {"~dict": [[1, "a"]]}.
    if tag == "dict" and {*map(type, value)} <= {str} and not _looks_tagged(value):
        return {key: encode(item, f"{where}/{key}", tensors) for key, item in value.items()}

    pairs = [[encode(key, f"{where} (a key)"), encode(item, f"{where}/{key}", tensors)] for key, item in value.items()]
    factory = getattr(value, "default_factory", None)
    for factory_name, supported in _FACTORIES.items():
        if factory is supported:
            return {"~default": [factory_name, pairs]}
    return {f"~{tag or 'dict'}": pairs}


def _encode_wrapper(value: Any, where: str, tensors: dict[str, torch.Tensor]) -> Any:
    """Encode a tensor subclass that keeps its data in inner tensors, such as a quantized weight."""
    attributes, context = value.__tensor_flatten__()
    inner = encode({name: getattr(value, name) for name in attributes}, where, tensors)
    metadata = encode([context, value.shape, value.stride()], f"{where}/metadata")
    return {"~wrapper": [type(value).__module__, type(value).__qualname__, inner, metadata]}


def _decode_wrapper(payload: Any, tensor: Callable[[str], torch.Tensor]) -> Any:
    """Only a tensor subclass that the script has already imported is instantiated."""
    module, name, inner, metadata = payload
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    if not (isinstance(kind, type) and issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_unflatten__")):
        raise CheckpointError(f"the tensor subclass {module}.{name} is not defined", hint="import it before Session")
    return kind.__tensor_unflatten__(decode(inner, tensor), *decode(metadata, tensor))


def _looks_tagged(value: Mapping[Any, Any]) -> bool:
    return len(value) == 1 and str(next(iter(value))).startswith(_TAG)


def _encode_other(value: Any, where: str, tensors: dict[str, torch.Tensor] | None) -> Any:
    """Return the tagged form of a less common type, or None if it is not supported."""
    if type(value) is tuple:
        return {"~tuple": _encode_all(value, where, tensors)}
    if isinstance(value, torch.Size):
        return {"~size": list(value)}
    if isinstance(value, (set, frozenset)):
        # A set has no stable order by which to name tensors, so they are refused.
        items = _encode_all(value, where, None)
        return {"~set" if isinstance(value, set) else "~frozenset": sorted(items, key=repr)}
    if type(value) is collections.deque:
        return {"~deque": [value.maxlen, _encode_all(value, where, tensors)]}

    if type(value) is bytes:
        return {"~bytes": value.hex()}
    if type(value) is complex:
        return {"~complex": [encode(value.real, where), encode(value.imag, where)]}
    if isinstance(value, torch.dtype):
        return {"~dtype": str(value).removeprefix("torch.")}
    if isinstance(value, torch.device):
        return {"~device": str(value)}

    # A NumPy array is stored as a tensor, so it needs the native byte order and a dtype that torch has.
    if is_array(value) and value.ndim and value.dtype.isnative and value.itemsize <= 8 and tensors is not None:
        shareable = value.flags.c_contiguous and value.flags.writeable
        return {"~array": encode(torch.from_numpy(value if shareable else value.copy()), where, tensors)}
    # A NumPy scalar, such as `np.int64(3)`, comes back as the Python value.
    if type(value).__module__ == "numpy" and hasattr(value, "item") and getattr(value, "ndim", 1) == 0:
        item = value.item()  # stays a NumPy scalar if Python has no equivalent (longdouble)
        return None if type(item) is type(value) else encode(item, where, tensors)
    return None


def decode(value: Any, tensor: Callable[[str], torch.Tensor]) -> Any:
    """Invert `encode`. `tensor(name)` supplies the tensors that were stored separately."""
    if isinstance(value, list):
        return [decode(item, tensor) for item in value]
    if not isinstance(value, dict):
        return reveal_in_state(value) if isinstance(value, str) else value
    if not _looks_tagged(value):
        return {key: decode(item, tensor) for key, item in value.items()}
    ((tag, payload),) = value.items()
    if tag == "~tensor":
        return tensor(payload)
    try:
        return _DECODERS[tag](payload, tensor)
    except KeyError:
        raise CheckpointError(f"a value of kind {tag!r} was written by a newer version") from None


def reads_tensors(value: Any) -> bool:
    """Whether `decode` may use the content of the tensors that it is given, rather than only store them."""
    if isinstance(value, dict):
        return "~array" in value or "~wrapper" in value or any(map(reads_tensors, value.values()))
    return isinstance(value, list) and any(map(reads_tensors, value))


def _pairs(payload: Any, tensor: Callable[[str], torch.Tensor]) -> list[tuple[Any, Any]]:
    return [(decode(key, tensor), decode(item, tensor)) for key, item in payload]


_DECODERS: Final[dict[str, Callable[[Any, Callable[[str], torch.Tensor]], Any]]] = {
    "~float": lambda payload, _: float(payload),
    "~tuple": lambda payload, tensor: tuple(decode(item, tensor) for item in payload),
    "~size": lambda payload, _: torch.Size(payload),
    "~set": lambda payload, tensor: {decode(item, tensor) for item in payload},
    "~frozenset": lambda payload, tensor: frozenset(decode(item, tensor) for item in payload),
    "~deque": lambda payload, tensor: collections.deque(decode(payload[1], tensor), payload[0]),
    "~bytes": lambda payload, _: bytes.fromhex(payload),
    "~complex": lambda payload, tensor: complex(decode(payload[0], tensor), decode(payload[1], tensor)),
    "~dtype": lambda payload, _: getattr(torch, payload),
    "~device": lambda payload, _: torch.device(payload),
    "~array": lambda payload, tensor: decode(payload, tensor).cpu().numpy(),
    "~wrapper": _decode_wrapper,
    "~dict": lambda payload, tensor: dict(_pairs(payload, tensor)),
    "~default": lambda payload, tensor: collections.defaultdict(_FACTORIES[payload[0]], _pairs(payload[1], tensor)),
    "~ordered": lambda payload, tensor: collections.OrderedDict(_pairs(payload, tensor)),
    "~counter": lambda payload, tensor: collections.Counter(dict(_pairs(payload, tensor))),
}


def flatten_into(key: str, state: Any, shards: list[Shard], values: dict[str, Any]) -> None:
    """Add the tensors in `state` to `shards` as this rank's own, and the rest to `values`."""
    tensors: dict[str, torch.Tensor] = {}
    values[key] = encode(state, key, tensors)
    shards += [make_shard(name, tensor, Replication.OWN) for name, tensor in tensors.items()]
