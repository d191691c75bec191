"""Describes one live value: its kind, what identifies it, its own content, and the values that it holds.

Saving, restoring and comparing all look through this description, so they agree on what the state is. A value that
fits no kind is refused.

Some examples:

    value              kind       shape                        content   holds
    [a, b]             LIST       ["builtins", "list", None]             items: a, b
    Meter()            OBJECT     ["__main__", "Meter"]                  members: its attributes
    iter([a, b])       ITERATOR   "sequence"                   2 left    items: the list
    open("data.txt")   INPUT      "data.txt"                   offset
    a logger           FIXED      ["logging", "Logger"]

A FIXED value is never made, so whatever must be equal after a restart goes into its shape. Immutable values such as
numbers are *atoms*, and have no View: `atoms.encode` returns MISSING for everything else. The TrainState saves the
memory of models and optimizers, and `OwnCode` tells the script's modules from libraries.
"""

import array
import ctypes
import functools
import gc
import io
import itertools
import json
import operator
import random
import re
import sys
import threading
import zlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Number
from types import BuiltinFunctionType, FunctionType, GeneratorType, MethodType
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from zrun.capture.script import frames, headers, passes
from zrun.capture.script.frames import Scope
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, bulk, caches
from zrun.capture.variables.atoms import MISSING, name_of
from zrun.core.compat import StrEnum
from zrun.state.data import worker_generators
from zrun.state.data.walker import CONTAINERS, attributes_of, dict_of, is_generator, members_of
from zrun.watch.objects import digests
from zrun.watch.objects.shards import is_sharded, is_wrapper


class Kind(StrEnum):
    """The kinds of value that a graph can hold. Their strings are stored."""

    SCOPE = "scope"
    """The variables of a frame, a module or a class."""
    LIST = "list"
    """A list or a deque."""
    TUPLE = "tuple"
    DICT = "dict"
    SET = "set"
    TEXT = "text"
    """A string or bytes that is too long for an atom."""
    OBJECT = "object"
    """An instance that consists of its attributes."""
    FUNCTION = "function"
    METHOD = "method"
    PARTIAL = "partial"
    CACHE = "cache"
    """A function under `lru_cache`."""
    TENSOR = "tensor"
    SHARDED = "sharded"
    STORAGE = "storage"
    ARRAY = "array"
    """A NumPy array with memory of its own."""
    ARRAY_VIEW = "array-view"
    BUFFER = "buffer"
    RANDOM = "random"
    HELD = "held"
    """A tensor or storage that the TrainState saves."""
    GENERATOR = "generator"
    ITERATOR = "iterator"
    PASS = "pass"  # noqa: S105 - over a DataLoader
    INPUT = "input"
    """A file that is open for reading."""
    LOG = "log"
    """A file that is open for writing."""
    CLOSED = "closed"
    TABLE = "table"
    """A library's data, which is only compared."""
    FIXED = "fixed"
    """The value cannot be made. The set-up must have made it, and only what it holds is restored."""
    UNCHANGED = "unchanged"
    """A large container or text, of which a state has only the digest."""


DIGESTED: Final = frozenset({Kind.TABLE, Kind.UNCHANGED})
"""The kinds of which only a digest is saved."""


@dataclass(slots=True)
class View:
    """One value, without the insides of the values that it holds.

    `shape` is what cannot be changed in place, such as a class or a size, and `content` is what can. Both are JSON. A
    live value can take a saved one's content if their kinds and shapes agree. `keys`, `items` and `members` are the
    live values that it holds.
    """

    kind: Kind
    shape: Any = None
    content: Any = None
    keys: Sequence[Any] | None = None
    items: Sequence[Any] = ()
    members: dict[str, Any] = field(default_factory=dict)
    """A name that ends in `]` is no attribute, and cannot be assigned."""
    data: torch.Tensor | None = None
    """The value's memory as bytes, not copied."""


class UnseenError(Exception):
    """The value may have state that cannot be saved or compared. The message says what it is."""


SERVICES: Final = (
    *("logging", "loguru", "warnings", "typing", "types", "argparse", "dataclasses", "re", "os", "_csv", "_abc"),
    *("_thread", "weakref", "_weakrefset", "multiprocessing.synchronize", "multiprocessing.context", "filelock"),
    *(
        "multiprocessing.heap",
        "_multiprocessing",
        "psutil",
        "rich",
        "wandb",
        "mlflow",
        "tensorboard",
        "tensorboardX",
        "comet_ml",
    ),
    *("clearml", "neptune", "aim", "swanlab", "trackio", "matplotlib", "tokenizers", "sentencepiece", "tiktoken"),
    *("torch.utils.tensorboard", "torch.utils.hooks", "torch.profiler", "torch.cuda.streams", "torch.cuda.graphs"),
    *("torch._dynamo", "torch._inductor", "torch._ops", "torch._library", "torch.library", "triton"),
    *("torch.distributed.distributed_c10d", "torch.distributed.device_mesh", "torch.distributed.fsdp._fully_shard"),
    *("torch.distributed.tensor", "torch.distributed._composable", "torch._C._distributed_c10d", "zrun"),
)
"""The modules of objects whose state does not reach the training, or that the set-up creates alike every time."""
_NAMESPACES: Final = frozenset({"types.SimpleNamespace", "argparse.Namespace"})
_MANAGE_HOOKS: Final = ("zrun", "torch.distributed.fsdp")
_CONCURRENT: Final = ("queue", "_queue", "concurrent", "multiprocessing", "subprocess", "socket", "asyncio")
_CONSTANT_TYPES: Final = re.compile(
    r"builtins\.(object|mappingproxy|property|\w+_descriptor|PyCapsule)|operator\.\w+getter|_struct\.Struct"
    r"|(torch|numpy)\.[fi]info|torch\.[\w.]*ScriptFunction|numpy\._ArrayFunctionDispatcher|datetime\.timezone"
    r"|.*\.(cython_function_or_method|pybind11_detail_function_record\w*)|_regex\.Pattern"
)
_WRAPPER_STATE: Final = ("_modules", "training", "require_forward_param_sync", "require_backward_grad_sync")
"""The only attributes of the `_WRAPPERS` that count as state, besides their hooks."""
_WRAPPERS: Final = frozenset({"DistributedDataParallel", "OptimizedModule"})
MODULE_DEFAULTS: Final = frozenset(vars(nn.Module()))
SEQUENCE_ITERATORS: Final[tuple[type, ...]] = (type(iter([])), type(iter(())))
RANGE_ITERATOR: Final = type(iter(range(0)))
FINITE_ITERATORS: Final = (*SEQUENCE_ITERATORS, RANGE_ITERATOR)
ENDED: Final = "ended"
"""The shape of any exhausted iterator."""
_LOOKED_AT_ROWS: Final = 4
_MAX_IN_SET: Final = 50_000
_MAX_DEPTH_IN_SET: Final = 48
_COMPARED_MAP_BYTES: Final = 64 << 20
"""NumPy maps a file for writing by default, and a larger one is likely to be a data set."""


class Viewer:
    """Chooses the View of a value by its type.

    `held` has the name of each tensor and storage that the TrainState saves, by its id.
    """

    def __init__(self, own: OwnCode, held: Mapping[int, str]) -> None:
        self._own = own
        self._held = held

    def view(self, value: Any) -> View:
        """Describe a value that is no atom. Raises UnseenError."""
        kind = type(value)
        if kind is Scope:
            return View(Kind.SCOPE, value.position, members=dict(value.variables))
        if issubclass(kind, CONTAINERS):
            return self._of_set(value) if issubclass(kind, (set, frozenset)) else _of_container(value)
        if issubclass(kind, (str, bytes)):
            return View(Kind.TEXT, name_of(kind))

        if issubclass(kind, (torch.Tensor, torch.UntypedStorage)):
            return self._of_memory(value)
        if issubclass(kind, (nn.Module, Optimizer, DataLoader, torch.amp.GradScaler)):
            return _of_torch_object(value)
        if kind in {FunctionType, MethodType, BuiltinFunctionType, functools.partial} or caches.is_cache(kind):
            return self._of_callable(value)
        # `is_generator` means a random generator. Python's generators follow below.
        if is_generator(value) and not issubclass(kind, random.SystemRandom):
            return self._of_random(value)

        if kind is GeneratorType:
            return _of_generator(value)
        if issubclass(kind, _BaseDataLoaderIter):
            return _of_pass(value)
        if kind.__module__ in {"builtins", "itertools"} and hasattr(kind, "__next__"):
            return _of_iterator(value)
        if issubclass(kind, io.IOBase) and not self._own.has(kind.__module__):
            return _of_file(value)
        return _of_library_value(value) or self._of_instance(value)

    def _of_set(self, value: Any) -> View:
        encoded = [atoms.encode(item) for item in value]
        if any(item is MISSING for item in encoded):  # their order differs between processes, so it is only compared
            return View(Kind.FIXED, sorted(map(_SetMembers(self, self._held, value).describe, value)))
        # Numbers hash alike in every process, so their order can be restored. Strings do not.
        has_fixed_order = all(isinstance(leaf, Number) for leaf in digests.leaves(list(value)))
        return View(Kind.SET, name_of(type(value)), encoded if has_fixed_order else sorted(encoded, key=repr))

    def _of_random(self, value: Any) -> View:
        state = worker_generators.read(value)
        content = [state.words.hex(), state.rest]
        bit_generator = getattr(value, "bit_generator", value)
        seed = getattr(getattr(bit_generator, "seed_seq", None), "state", None)
        if seed is not None and (seed["n_children_spawned"] or "spawn" in self._own.words):
            # NumPy spawns further generators from the seed sequence, so that is state too.
            content.append(json.loads(json.dumps(seed, default=lambda numbers: numbers.tolist())))
        shape = [*name_of(type(value)), type(bit_generator).__name__, str(getattr(value, "device", ""))]
        return View(Kind.RANDOM, shape, content, members=_attributes(value))

    def _of_memory(self, value: Any) -> View:
        if isinstance(value, torch.UntypedStorage):
            if id(value) in self._held:
                return View(Kind.HELD, self._held[id(value)])
            return View(Kind.STORAGE, [value.nbytes(), str(value.device)], data=bytes_of(value))

        members = _attributes(value)
        for name in ("_backward_hooks", "_post_accumulate_grad_hooks"):
            members |= _of_hooks(name, getattr(value, name, None) or {})
        if value.is_leaf:
            members["grad"] = value.grad
        if id(value) in self._held:
            return View(Kind.HELD, self._held[id(value)], value.requires_grad, members=members)

        class_dtype_size = [name_of(type(value)), str(value.dtype), list(value.shape)]
        if is_sharded(value):
            return View(Kind.SHARDED, [*class_dtype_size, str(value.placements)], items=[value._local_tensor])  # noqa: SLF001
        if digests.is_dense(value) and not (value.is_conj() or value.is_neg()):
            shape = [*class_dtype_size, list(value.stride()), value.storage_offset(), not value.is_leaf]
            return View(Kind.TENSOR, shape, value.requires_grad, items=[value.untyped_storage()], members=members)
        # A tensor subclass that keeps its data in inner tensors, such as a quantized weight.
        if is_wrapper(value):
            return View(
                Kind.FIXED, class_dtype_size, items=[getattr(value, name) for name in value.__tensor_flatten__()[0]]
            )
        if value.layout is torch.sparse_coo:
            return View(Kind.FIXED, class_dtype_size, items=[value._indices(), value._values()])  # noqa: SLF001
        if value.is_meta:
            return View(Kind.FIXED, class_dtype_size)
        raise UnseenError(f"a {type(value).__name__} with the layout {value.layout}")

    def _of_callable(self, value: Any) -> View:
        """View a callable. Whether a function is looked into depends on its origin:

        the script's function, or a library's closure   members: its closure's variables, defaults and attributes
        a library's wrapper, as from `torch.no_grad()`  items: only the function that it wraps
        any other function of a library                 only its name
        """
        kind = type(value)
        if kind is MethodType:
            return View(Kind.METHOD, items=[value.__func__, value.__self__])
        if kind is functools.partial:
            return View(Kind.PARTIAL, items=[value.func, value.args, value.keywords])
        if kind is BuiltinFunctionType:
            return View(Kind.FIXED, value.__qualname__, items=[value.__self__])

        is_own = self._own.has(str(value.__module__))
        if caches.is_cache(kind):
            # A library's own cache is not looked into. The 0 stands where `_of_cache` counts random results.
            return _of_cache(value) if is_own or not _is_exported(value) else View(Kind.FIXED, [*name_of(value), 0])

        defining_module = str(value.__globals__.get("__name__"))
        is_library_closure = (
            value.__closure__ and is_plain_library(defining_module) and "__wrapped__" not in vars(value)
        )
        if (is_own and self._own.has(defining_module)) or is_library_closure:
            members = (members_of(value) or {}) | {f"{name}[attribute]": member for name, member in vars(value).items()}
            return View(Kind.FUNCTION, name_of(value), value.__code__.co_firstlineno, members=members)
        wrapped = vars(value).get("__wrapped__")
        return View(Kind.FUNCTION, name_of(value), items=[] if wrapped is None else [wrapped])

    def _of_instance(self, value: Any) -> View:
        kind = type(value)
        module = str(kind.__module__)
        is_namespace = ".".join(name_of(kind)) in _NAMESPACES
        has_local_values = kind is threading.local and bool(vars(value))
        if is_service(kind) and not has_local_values and not self._own.has(module):
            return View(Kind.FIXED, name_of(kind))

        is_shared_value = module == "multiprocessing.sharedctypes"
        is_thread = issubclass(kind, threading.Thread)
        if is_thread or (_is_in(module, _CONCURRENT) and not is_shared_value and not self._own.has(module)):
            raise UnseenError(f"a {kind.__name__}, and so belongs to another thread or process")
        if not (is_namespace or is_python_class(kind)):
            raise UnseenError(f"a {module}.{kind.__qualname__}, which keeps its state in native code")
        return View(Kind.OBJECT, name_of(kind), members=_attributes(value))


class _SetMembers:
    """Describes each member of one set by all that it holds, in a way that is equal in every process.

    Objects hash by their addresses, so a restart could not tell which member is which. Such a set is only compared:
    `{Tag("a"), Tag("b")}` gets a shape of two sorted strings, each "Tag DIGEST".
    """

    def __init__(self, viewer: Viewer, held: Mapping[int, str], members: Any) -> None:
        self._viewer = viewer
        self._held = held
        self._holders = [id(members)]
        """The values through which the current one was reached."""
        self._visits_left = _MAX_IN_SET
        """How many more values may be visited before the set counts as too large."""

    def describe(self, member: Any) -> str:
        """Raises UnseenError. Parameters, modules and functions are saved elsewhere or have no state."""
        if (atom := atoms.encode(member)) is not MISSING:
            return repr(atom)
        if is_saved_elsewhere(member):
            return f"{type(member).__name__} {list(getattr(member, 'shape', ()))}"
        try:
            return f"{type(member).__name__} {self._digest(member)}"
        except bulk.NotDataError:
            raise UnseenError("a set whose members hold too much to compare") from None
        except UnseenError as error:
            raise UnseenError(f"a set that holds {error}") from None

    def _digest(self, value: Any) -> str:
        if (atom := atoms.encode(value)) is not MISSING:
            return repr(atom)
        if id(value) in self._held:
            return self._held[id(value)]
        # A cycle leads back to a value that is being digested, so name that by its depth.
        if id(value) in self._holders:
            return f"holder {self._holders.index(id(value))}"
        self._visits_left -= 1
        if self._visits_left < 0 or len(self._holders) > _MAX_DEPTH_IN_SET:
            raise bulk.NotDataError
        self._holders.append(id(value))
        digest = bulk.digest(self._contents(value))
        self._holders.pop()
        return digest

    def _contents(self, value: Any) -> Any:
        if isinstance(value, (str, bytes)) or (isinstance(value, CONTAINERS) and bulk.is_large(value)):
            return value
        if isinstance(value, (set, frozenset)):
            return sorted(map(self._digest, value))
        view = self._viewer.view(value)
        if view.kind is Kind.TABLE:
            return bulk.rows_of(value)
        content = None if view.kind is Kind.FUNCTION else view.content  # its line moves with any edit above it
        data = None if view.data is None else bulk.digest(view.data)
        parts = [*(view.keys or ()), *view.items, *view.members.values()]
        return [repr([view.shape, content, data, *view.members]), *map(self._digest, parts)]


def is_saved_elsewhere(member: Any) -> bool:
    """Whether a set need not look into this member."""
    return isinstance(member, (nn.Parameter, nn.Module, FunctionType))


def is_service(kind: type) -> bool:
    """Whether the instances of a library's class are constants, or belong to one of the SERVICES."""
    name = ".".join(name_of(kind))
    is_weak_table = name.startswith("weakref.") and name.endswith("Dictionary")
    if is_weak_table or name in _NAMESPACES:
        return False
    is_constant = _CONSTANT_TYPES.fullmatch(name) or issubclass(kind, random.SystemRandom)
    return bool(is_constant) or _is_in(str(kind.__module__), SERVICES)


def is_plain_library(module: str) -> bool:
    """Whether a module that is not the script's may have state of the training in its globals and closures."""
    package = module.partition(".")[0]
    return package != "torch" and package not in sys.stdlib_module_names and not _is_in(module, SERVICES)


def is_python_class(kind: type) -> bool:
    """Whether an instance has no state but its attributes, even if the class has a `__new__` of its own."""
    constructors = (vars(base).get("__new__") for base in kind.__mro__[:-1])
    has_attributes = bool(kind.__dictoffset__) or hasattr(kind, "__slots__")
    return has_attributes and all(
        constructor is None or isinstance(constructor, staticmethod) for constructor in constructors
    )


def bytes_of(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _bytes_at(address: int, size: int) -> torch.Tensor:
    if not size:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=torch.uint8)


def _attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object that belong to its state.

    Python's own are left out, and so is the state of `fully_shard`, whose name is random.
    """
    attributes = attributes_of(value).items()
    return {
        name: member for name, member in attributes if not (frames.is_special(name) or name.startswith("__composable"))
    }


def _is_in(module: str, packages: Sequence[str]) -> bool:
    return f"{module}.".startswith(tuple(f"{package}." for package in packages))


def _is_exported(function: Any) -> bool:
    """Return whether its module has it under its name. A script may also wrap a library's function itself."""
    module = sys.modules.get(str(function.__module__))
    return getattr(module, "__dict__", {}).get(getattr(function, "__name__", None)) is function


def _of_cache(cache: Any) -> View:
    """View a function under `lru_cache`.

    A resume refills the cache by making the calls again, which would draw other random numbers. So if the function
    draws any, the shape includes the number of its immutable results. A change of that number is then refused.
    """
    entries = caches.entries_of(cache)
    results = [result for _, result in entries]
    names = getattr(getattr(cache.__wrapped__, "__code__", None), "co_names", ())
    has_draws = any(map(headers.DRAWS.fullmatch, names))
    drawn = sum(atoms.encode(result) is not MISSING for result in results) if has_draws else 0
    members = _attributes(cache) | {"[function]": cache.__wrapped__}
    calls = [call for call, _ in entries]
    return View(Kind.CACHE, [*name_of(cache), drawn], keys=calls, items=results, members=members)


def _of_container(value: Any) -> View:
    """View a dict or a sequence without running any of a subclass's code."""
    kind = type(value)
    members = _attributes(value) if kind not in CONTAINERS else {}
    if isinstance(value, dict):
        pairs = list((OrderedDict if isinstance(value, OrderedDict) else dict).items(value))
        if isinstance(value, defaultdict):
            members["default_factory"] = value.default_factory
        keys = [key for key, _ in pairs]
        return View(Kind.DICT, name_of(kind), keys=keys, items=[item for _, item in pairs], members=members)

    base: Any = next(candidate for candidate in (list, tuple, deque) if issubclass(kind, candidate))
    shape = [*name_of(kind), value.maxlen if base is deque else None]
    return View(Kind.TUPLE if base is tuple else Kind.LIST, shape, items=list(base.__iter__(value)), members=members)


def _of_torch_object(value: Any) -> View:
    kind = type(value)
    members: dict[str, Any] = {}
    for name, member in _attributes(value).items():
        is_default = name in MODULE_DEFAULTS and isinstance(member, (dict, set)) and not member
        if "hooks" in name and isinstance(member, dict) and name.startswith("_"):
            members |= _of_hooks(name, member)
        elif not is_default:
            members[name] = member

    if kind.__name__ in _WRAPPERS and kind.__module__.startswith("torch."):
        members = {name: member for name, member in members.items() if name in _WRAPPER_STATE or name.endswith("]")}
    elif issubclass(kind, Optimizer):
        members.pop("state", None)  # every optimizer is in the TrainState
    elif issubclass(kind, DataLoader):
        members.pop("_iterator", None)  # see passes.py
    return View(Kind.OBJECT, name_of(kind), members=members)


def _of_hooks(name: str, hooks: Mapping[int, Any]) -> dict[str, Any]:
    """Return the script's hooks as members, numbered by their order.

    Their keys differ between processes, and those of zrun and `fully_shard` come and go.
    """
    script_hooks = [hook for hook in hooks.values() if not _is_in(str(getattr(hook, "__module__", "")), _MANAGE_HOOKS)]
    return {f"{name}[{index}]": hook for index, hook in enumerate(script_hooks)}


def _of_generator(value: Any) -> View:
    """View a generator. Its items are the iterators of the loops in which it is suspended."""
    frame = value.gi_frame
    if frame is None:
        return View(Kind.ITERATOR, ENDED)
    if value.gi_running:
        raise UnseenError("a generator that is running")

    if frames.module_of(frame).partition(".")[0] in {"tqdm", "rich"}:
        variables = {name: variable for name, variable in frames.variables_of(frame).items() if name == "self"}
    else:
        variables = frames.live_variables_of(frame)
    # The iterator of a `for` loop is in no variable, so only the garbage collector shows it.
    named = set(map(id, frames.variables_of(frame).values()))
    hidden = [
        referent
        for referent in gc.get_referents(value)
        if hasattr(type(referent), "__next__") and id(referent) not in named
    ]
    return View(Kind.GENERATOR, value.__qualname__, frame.f_lasti, items=hidden, members=variables)


def _of_pass(value: Any) -> View:
    loop_pass = passes.pass_of(value)
    if loop_pass is None:
        raise UnseenError(f"a {type(value).__name__} that zrun has not followed")
    return View(Kind.ITERATOR, ENDED) if loop_pass.has_ended else View(Kind.PASS, items=[loop_pass.loader])


def _of_iterator(value: Any) -> View:
    """View a built-in iterator. Most show their position only through `__reduce__`, which pickle uses."""
    kind = type(value)
    if kind in SEQUENCE_ITERATORS:
        left = operator.length_hint(value)
        if not left:
            return View(Kind.ITERATOR, ENDED)
        return View(Kind.ITERATOR, "sequence", left, items=value.__reduce__()[1])

    if kind is RANGE_ITERATOR:
        _, (numbers,), start = value.__reduce__()
        left = numbers[start:]
        return View(Kind.ITERATOR, "range", [left.start, left.stop, left.step]) if left else View(Kind.ITERATOR, ENDED)
    if kind is itertools.count:
        arguments = repr(value).removeprefix("count(").removesuffix(")").split(",")
        if all(argument.strip(" -").isdigit() for argument in arguments):
            return View(Kind.ITERATOR, "count", [int(argument) for argument in arguments])

    if kind is enumerate:
        inner, index = value.__reduce__()[1]
        return View(Kind.ITERATOR, "enumerate", index, items=[inner])
    if kind in {zip, map}:
        return View(Kind.ITERATOR, kind.__name__, items=value.__reduce__()[1])
    raise UnseenError(f"a {kind.__module__}.{kind.__name__}, whose position cannot be restored")


def _of_file(value: Any) -> View:
    if value.closed:
        return View(Kind.CLOSED)
    if isinstance(value, (io.StringIO, io.BytesIO)):
        return View(Kind.FIXED, [value.tell(), bulk.digest(value.getvalue())])

    name = getattr(value, "name", None)
    if not isinstance(name, str) or name.startswith(("<", "/dev/")):
        return View(Kind.FIXED, "stream")
    is_for_writing = value.writable() and "r" not in str(getattr(value, "mode", ""))
    if is_for_writing or not value.readable():
        # The shape is what follows "a" in the mode with which a resume opens the file again.
        mode = "+" if value.readable() else ""
        if not isinstance(value, io.TextIOBase):
            mode += "b"
        return View(Kind.LOG, mode, name)
    try:
        return View(Kind.INPUT, name, value.tell())
    except OSError:
        raise UnseenError(f"the file {name}, whose position is unknown while it is iterated over") from None


def _of_library_value(value: Any) -> View | None:
    """View a value of a library that needs special treatment. Return None for any other value."""
    kind = type(value)
    package = str(kind.__module__).partition(".")[0]
    if package == "numpy" and issubclass(kind, sys.modules["numpy"].ndarray):
        return _of_array(value)
    if package == "tqdm":
        return View(Kind.FIXED, "tqdm", members={name: dict_of(value).get(name) for name in ("n", "total", "iterable")})
    if package in {"pandas", "PIL"} and bulk.has_rows(value):
        return View(Kind.TABLE, name_of(kind))
    if package == "pyarrow" or kind.__module__ == "datasets.table":
        return View(Kind.FIXED, [*name_of(kind), *_outline_of_table(value)])

    if isinstance(value, (ctypes._SimpleCData, ctypes.Array)):  # noqa: SLF001 - it has no public name
        return View(Kind.BUFFER, ctypes.sizeof(value), data=_bytes_at(ctypes.addressof(value), ctypes.sizeof(value)))
    if isinstance(value, (ctypes.CDLL, ctypes._CFuncPtr)):  # type: ignore[attr-defined]  # noqa: SLF001 - likewise
        return View(Kind.FIXED, "native code")
    if kind in {bytearray, array.array} and len(value):
        data = torch.frombuffer(value, dtype=torch.uint8)
        return View(Kind.BUFFER, data.numel(), data=data)
    return None


def _outline_of_table(value: Any) -> list[Any]:
    """Return the length of an Arrow table, and a digest of a few rows.

    Arrow's tables cannot change, and may be larger than the memory. A few rows tell one from another.
    """
    if not hasattr(value, "num_rows"):
        return []
    last = max(0, value.num_rows - _LOOKED_AT_ROWS)
    rows = [value.slice(start, _LOOKED_AT_ROWS).to_pydict() for start in (0, last // 2, last)]
    return [value.num_rows, bulk.digest(repr(rows))]


def _of_array(value: Any) -> View:
    if value.dtype.hasobject:
        return View(Kind.TABLE, name_of(type(value)))

    shape = [value.dtype.str, list(value.shape), list(value.strides)]
    address = value.__array_interface__["data"][0]
    base = value.base
    numpy = sys.modules["numpy"]
    # Mode "c" is copy-on-write, where changes stay in memory and must be saved.
    if type(base).__name__ == "mmap" and getattr(value, "mode", "") != "c":  # its content is a file's
        shape.append(str(getattr(value, "filename", "")).rpartition("/")[2])
        if value.flags.writeable and len(base) <= _COMPARED_MAP_BYTES:
            shape.append(zlib.crc32(base))
        return View(Kind.FIXED, shape)

    if isinstance(base, torch.Tensor):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.data_ptr()], items=[base])
    if isinstance(base, numpy.ndarray):
        return View(Kind.ARRAY_VIEW, [*shape, address - base.__array_interface__["data"][0]], items=[base])
    is_dense = value.flags.owndata or value.flags.c_contiguous or value.flags.f_contiguous
    if type(value) is not numpy.ndarray or not is_dense:
        raise UnseenError(f"a {type(value).__name__} whose memory belongs to something else")
    return View(Kind.ARRAY, shape, data=_bytes_at(address, value.nbytes))
