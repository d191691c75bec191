"""Installs the hooks that the table declares. Nothing else in a rank changes an object of another library.

The table (table.py) groups hooks into *features*, which are switched on or off as a whole. A hook's *target* is a
dotted path from the feature's module. The feature `grad-scaler`, for example, has the target `GradScaler.step`.

A feature begins with `acquire`, which looks up all its targets before anything is changed:

- If the job turned the feature off, or a required hook, or a feature that it needs, the result is None.
- If a required target is missing, the result is None too, with one warning. Features that need this one follow.
- If an optional target is missing, it is left out. There is a warning unless only some versions have the target.
- A target with other parameters than those in parameters.py counts as missing.

The feature's code then attaches its functions through the returned `Patches`, which accepts only declared targets.
A hook that only looks uses `observe`, and cannot harm the call. One that changes the call uses `around`, and must
catch its own errors. Both are hidden from torch.compile by dynamo.py.
"""

import importlib
import inspect
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial, reduce
from types import ModuleType
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.hooks import dynamo, optimizer_steps
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.parameters import PARAMETERS, has_parameters
from zrun.core.hooks.table import ALL, FEATURES, GPU, Feature, Hook, Kind
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.settings import RankSettings

_WRAPPERS: Final = "_zrun_wrappers"
"""The attribute in which a wrapper lists the hooks that it contains."""
_ABSENT: Final = object()
_AuditListener = Callable[[str, tuple[Any, ...]], object]
_audit_listeners: dict[str, list[_AuditListener]] = {}


# Which features are on


@dataclass
class _Process:
    """This process's settings for hooks, and the features that it has switched off or warned of."""

    disabled: Collection[str]
    warn: Callable[[str], None]
    switched_off: set[str] = field(default_factory=set)
    warned: set[str] = field(default_factory=set)


_process: list[_Process] = []
"""Holds the one _Process, once `configure` has run."""


def configure(disabled: Collection[str], warn: Callable[[str], None]) -> None:
    """Set the job's `disable_hooks` and the way to warn. By default they are the environment's and stderr."""
    _process[:] = [_Process(disabled, warn)]


def _current() -> _Process:
    if not _process:
        configure(_inherited_names(), lambda text: print(f"zrun: warning: {text}", file=sys.stderr, flush=True))
    return _process[0]


def _inherited_names() -> list[str]:
    """Return the `disable_hooks` of the job or the command above this process."""
    settings = env.get(env.SETTINGS)
    if settings or (folder := CommandFolder.from_env()) is None:
        return RankSettings.from_json(settings).disable_hooks
    # This process is below a command such as `zrun bash train.sh`, and in no job yet. Even with all hooks disabled,
    # the user expects restarts, so the hooks that take over a launch must stay on.
    return [name for name in folder.context().disable_hooks if name not in (ALL, Layer.WATCH)]


def is_disabled(feature: Feature, disabled: Collection[str]) -> bool:
    """Whether the names in `disable_hooks` turn the feature off."""
    is_left_out = ALL in disabled or feature.layer.is_disabled(disabled)
    # `all` and a layer's name spare the essential features. `gpu` turns off those that call the device's driver.
    if (is_left_out and not feature.essential) or (GPU in disabled and feature.on_device):
        return True
    names = (feature.name, *(feature.name_of(hook) for hook in feature.hooks if hook.required))
    if any(name in disabled for name in names):
        return True
    return any(is_disabled(FEATURES[dependency], disabled) for dependency in feature.needs)


def is_on(name: str) -> bool:
    """Whether the feature is installed, or will be when its turn comes."""
    feature = FEATURES[name]
    process = _current()
    if name in process.switched_off or is_disabled(feature, process.disabled):
        return False
    return all(map(is_on, feature.needs))


def switch_off(name: str, reason: str) -> None:
    """Switch a feature off for the rest of this process, with one warning."""
    _current().switched_off.add(name)
    # `without` is the table's sentence on what happens while the feature is off.
    warn_once(name, f"{name} is off because {reason}: {FEATURES[name].without}")


def warn_once(name: str, text: str) -> None:
    """Warn the way this process does, unless there has been a warning about `name`."""
    process = _current()
    if name not in process.warned:
        process.warned.add(name)
        process.warn(text)


def acquire(name: str, module: ModuleType | None = None) -> "Patches | None":
    """Return the patches of a feature for `module`, by default its first one, or None if the feature is off."""
    feature = FEATURES[name]
    disabled = _current().disabled
    if not is_on(name):
        # zrun acquires most features by itself, through their `installer`. Any other is acquired because the script
        # needs it, as for a Session, so warn if the user has disabled it.
        if feature.installer is None and is_disabled(feature, disabled):
            switch_off(name, "of disable_hooks")
        return None

    module = module or importlib.import_module(feature.modules[0])
    missing = [hook for hook in feature.hooks if not exists(module, feature, hook)]
    if missing_required := [hook for hook in missing if hook.required]:
        switch_off(name, _describe_missing(module, feature, missing_required))
        return None
    # A hook that has `versions` is known to be absent from some releases of the library.
    if unexpected := [hook for hook in missing if not hook.versions and feature.name_of(hook) not in disabled]:
        warn_once(name, f"{name} is incomplete because {_describe_missing(module, feature, unexpected)}")

    dynamo.connect()
    unused = [hook.target for hook in feature.hooks if hook in missing or feature.name_of(hook) in disabled]
    return Patches(feature, module, unused)


def require(name: str) -> "Patches":
    """Acquire an essential feature. Raises UsageError if it is off."""
    if (acquired := acquire(name)) is None:
        hint = "remove it from disable_hooks, or use a supported version of torch"
        raise UsageError(f"the hook feature {name} is off, so {FEATURES[name].without}", hint)
    return acquired


# Looking up targets


def _describe_missing(module: ModuleType, feature: Feature, hooks: list[Hook]) -> str:
    package = module.__name__.partition(".")[0]
    version = getattr(sys.modules.get(package), "__version__", "")
    targets = []
    for hook in hooks:
        parameters = PARAMETERS.get(feature.name_of(hook))
        targets.append(f"{hook.target}({parameters})" if parameters else hook.target)
    return f"{package} {version}".strip() + f" lacks {', '.join(targets)}"


def _locate(module: object, target: str) -> tuple[Any, str]:
    """Return the object that has the target as an attribute, and the attribute's name. Raises AttributeError."""
    *path, name = target.split(".")
    return reduce(getattr, path, module), name


def _get(owner: object, name: str) -> Any:
    """Return an attribute, or _ABSENT. A method is returned as the class stores it, unbound."""
    if isinstance(owner, type):
        return inspect.getattr_static(owner, name, _ABSENT)
    return getattr(owner, name, _ABSENT)


def exists(module: ModuleType, feature: Feature, hook: Hook) -> bool:
    """Whether the target is there, in a form that the hook can use."""
    # The target of an audit hook is the name of one of Python's audit events, so there is nothing to look up.
    if hook.kind is Kind.AUDIT:
        return True
    try:
        owner, name = _locate(module, hook.target)
    except AttributeError:
        return False

    value = _get(owner, name)
    if hook.kind is Kind.ATTRIBUTE:
        # An instance's attribute is not on the class, so look for its name in the constructor's code too. Also look in
        # the class's annotations, because torch.compile replaces the constructor of nn.Module.
        code = getattr(inspect.unwrap(owner.__init__), "__code__", None)
        is_declared = name in getattr(owner, "__annotations__", ())
        return value is not _ABSENT or is_declared or (code is not None and name in (*code.co_names, *code.co_consts))

    if (expected := PARAMETERS.get(feature.name_of(hook))) and not has_parameters(value, expected):
        return False
    # A _WatchedMethod is a method that zrun has already hooked. A static method is ruled out, because its wrapper
    # would be a plain function, and so would be passed `self`.
    return isinstance(value, _WatchedMethod) or (callable(value) and not isinstance(value, staticmethod))


# Attaching hooks


class _WatchedMethod:
    """A descriptor that takes a method's place. Each lookup gives `choose(method)`, or the method if that is None.

    Unlike a wrapper, it has returned before the method runs, and so appears in no stack or traceback.
    """

    def __init__(self, choose: Callable[[Any], Any], method: Any) -> None:
        self._choose = dynamo.hidden(choose)
        self._method = method

    @dynamo.skipped
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        method = self._method.__get__(instance, owner)
        return self._choose(method) or method


class Patches:
    """The hooks of one feature on one module.

    Each method that attaches a hook also records how to undo that, and `remove` runs those records in reverse.
    Attaching to a target that is missing or turned off does nothing. A target that the table does not declare for this
    feature raises KeyError.

    For example, after `around("GradScaler.step", hook)`, the script's `scaler.step(optimizer)` calls
    `hook(original, scaler, optimizer)`. `around`, `observe` and `on_lookup` all build on `replace`.
    """

    def __init__(self, feature: Feature, module: Any = None, unused: Collection[str] = ()) -> None:
        self.feature = feature
        self.module = module
        self._used = {hook.target: hook.target not in unused for hook in feature.hooks}
        self._undo: list[Callable[[], object]] = []
        self._wrappers: list[tuple[str, Callable[[Any], Any]]] = []
        """The target of each `around` and `observe` on the library itself, and the function that wraps it."""

    def uses(self, target: str) -> bool:
        return self._used[target]

    def targets(self, kind: Kind = Kind.WRAPPER) -> list[str]:
        """The feature's targets of one kind that are in use."""
        return [hook.target for hook in self.feature.hooks if hook.kind is kind and self.uses(hook.target)]

    def around(self, target: str, around: Callable[..., Any], *, on: object = None) -> None:
        """Make calls of the target call `around(original, ...)`, unless they already do. See `replace` for `on`."""
        make_wrapper = partial(_wrap_once, dynamo.wrap, around)  # takes the original, and returns its wrapper
        self._wrap(target, make_wrapper, on)

    def observe(self, target: str, observer: dynamo.Observer, guard: dynamo.ErrorGuard, *, on: object = None) -> None:
        """Call `observer` with the arguments of each call of the target, until `guard` is disabled.

        The target runs exactly once, and its result or exception stands. The observer's own exception goes to `guard`.
        A plain function runs before the target. A generator runs around it, or returns early to ignore the call:

            def observer(batches):
                began_at = time.monotonic()
                batch, error = yield
                ...
        """
        wrap_guarded = partial(dynamo.observed, guard=guard)
        make_wrapper = partial(_wrap_once, wrap_guarded, observer)
        self._wrap(target, make_wrapper, on)

    def _wrap(self, target: str, make: Callable[[Any], Any], on: object) -> None:
        """Replace the target with `make(original)`, and keep `make` so that `renew` can do that again."""
        self.replace(target, make, on=on)
        if on is None:
            self._wrappers.append((target, make))

    def renew(self, is_wanted: Callable[[str], bool]) -> None:
        """Wrap the wanted targets again if somebody else has replaced them with other functions since.

        The replacement may call what it has replaced, so their hooks must tolerate being nested in themselves.
        """
        for target, make in self._wrappers:
            if is_wanted(target) and inspect.isfunction(_get(*_locate(self.module, target))):
                self.replace(target, make)

    def on_lookup(self, target: str, choose: Callable[[Any], Any]) -> None:
        """Call `choose(method)` whenever the method is looked up. Unless it returns None, that is used instead."""
        self.replace(target, partial(_WatchedMethod, choose))

    def replace(self, target: str, make: Callable[[Any], Any], *, on: object = None) -> None:
        """Replace the target with `make(original)`, which must hide itself from Dynamo.

        With `on`, only that instance is changed. A function of a module is also replaced in the modules that have
        imported it by name, so it makes no difference whether they were imported before or after.
        """
        if not self.uses(target):
            return
        if on is None:
            owner, name = _locate(self.module, target)
        else:
            owner = on
            name = target.rpartition(".")[2]

        original = _get(owner, name)
        if (replacement := make(original)) is original:
            return
        self._set(owner, name, replacement)

        # Replace the copies that `from module import name` has made.
        if on is None and isinstance(owner, ModuleType) and callable(original):
            for module_name, module in list(sys.modules.items()):
                if type(module) is not ModuleType or module.__dict__.get(name) is not original:
                    continue
                # Built-in modules, such as `posix` behind `os`, keep the original. This slow test comes last.
                if module_name not in sys.builtin_module_names:
                    self._set(module, name, replacement)

    def _set(self, owner: Any, name: str, value: object) -> None:
        """Set an attribute, and record how `remove` can restore it."""
        self._undo.append(partial(_restore, owner, name, value, vars(owner).get(name, _ABSENT)))
        _store(owner, name, value)

    def listen(self, listener: _AuditListener) -> None:
        """Call `listener(event, arguments)` before each audited operation of this feature."""
        self._undo += [_listen(event, listener) for event in self.targets(Kind.AUDIT)]

    def on_step(self, target: str, listener: optimizer_steps.Listener, *, after_closure: bool = False) -> None:
        """Call `listener(optimizer)` at every optimizer step. The target is BEFORE_STEP or AFTER_STEP."""
        if self.uses(target):
            register = _get(*_locate(self.module, target))
            self._undo.append(optimizer_steps.listen(target, register, listener, after_closure=after_closure))

    def register(self, target: str, on: object, hook: Callable[..., Any]) -> None:
        """Pass `hook` to the target, a method of `on` that registers hooks and returns a handle."""
        if self.uses(target):
            self._undo.append(getattr(on, target.rpartition(".")[2])(dynamo.hidden(hook)).remove)

    def on_remove(self, undo: Callable[[], object]) -> None:
        """Have `remove` call `undo`, for a hook that several features share."""
        self._undo.append(undo)

    def remove(self) -> None:
        """Undo everything. An attribute that somebody else has replaced since stays as it is."""
        self._wrappers.clear()
        while self._undo:
            self._undo.pop()()


def _wrap_once(wrap: Callable[[Any, Any], Any], hook: Callable[..., Any], original: Any) -> Any:
    """Return `wrap(original, hook)`, or `original` itself if it is a wrapper that already contains this hook."""
    contained_hooks = getattr(original, _WRAPPERS, ())
    if hook in contained_hooks:
        return original
    hooked = wrap(original, hook)
    setattr(hooked, _WRAPPERS, (*contained_hooks, hook))
    return hooked


def _store(owner: Any, name: str, value: object) -> None:
    if isinstance(owner, type):
        setattr(owner, name, value)
    else:
        vars(owner)[name] = value  # a DataLoader's __setattr__ refuses a new sampler


def _restore(owner: Any, name: str, ours: object, previous: object) -> None:
    if vars(owner).get(name, _ABSENT) is not ours:
        return
    if previous is _ABSENT:
        delattr(owner, name)
    else:
        _store(owner, name, previous)


def _listen(event: str, listener: _AuditListener) -> Callable[[], None]:
    """Call `listener` before each such operation. Returns a function that ends this."""
    if not _audit_listeners:
        sys.addaudithook(_dispatch)  # just one: a hook slows down every audited operation, and cannot be removed
    listeners = _audit_listeners.setdefault(event, [])
    hidden_listener = dynamo.hidden(listener)
    listeners.append(hidden_listener)
    return lambda: listeners.remove(hidden_listener)


@dynamo.skipped
def _dispatch(event: str, args: tuple[Any, ...]) -> None:
    if _audit_listeners and event in _audit_listeners:  # Python sets the global to None while it exits
        for listener in _audit_listeners[event]:
            listener(event, args)
