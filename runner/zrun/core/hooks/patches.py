"""Installs the hooks that the table declares. Nothing else in a rank changes an object of another library.

The table (table.py) groups hooks into *features*, which are switched on or off as a whole. A hook's *target* is a
dotted path from the feature's module. The feature `grad-scaler`, for example, has the target `GradScaler.step`.

A feature's code calls `acquire`, which looks up all its targets before anything is changed. Unless the feature is off,
that returns its `Patches`, through which the code attaches its functions.

A hook that only looks uses `observe`, and cannot harm the call. One that changes the call uses `around`. Both are
hidden from torch.compile by dynamo.py.

Each feature has one guard, under which its observers and listeners run, and its wrappers too if they are `optional`. So
none of them needs a guard of its own: the first error disables them all, with a warning. Any other wrapper takes part
in a restore or a collective, and its errors reach the script.
"""

import importlib
import inspect
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from types import ModuleType
from typing import Any

from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.guard import Guard, summarize
from zrun.core.hooks import audit_events, dynamo, imported_copies, optimizer_steps
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import ALL, FEATURES, GPU, Feature, Kind
from zrun.core.hooks.targets import (
    ABSENT,
    WatchedMethod,
    describe_missing,
    exists,
    get_attribute,
    locate,
    restore_attribute,
    store_attribute,
    wrap_once,
)
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.settings import RankSettings

# Which features are on


@dataclass
class _Process:
    """This process's settings for hooks, and the features that it has switched off or warned of."""

    disabled: Collection[str]
    warn: Callable[[str], None]
    switched_off: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    """Those that an error has switched off, which unlike a missing target may affect one rank alone."""
    warned: set[str] = field(default_factory=set)
    guards: dict[str, Guard] = field(default_factory=dict)
    """By the name of their feature."""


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
    # `all` and a layer's name turn off every feature but the essential ones.
    if is_left_out and not feature.essential:
        return True
    # `gpu` turns off the features that call the device's driver.
    if GPU in disabled and feature.on_device:
        return True

    # A feature cannot work without one of its required hooks, or without a feature that it needs.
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


def switch_off_after(name: str, error: Exception) -> None:
    _current().failed.add(name)
    switch_off(name, f"of an error ({summarize(error)})")


def has_failed(name: str) -> bool:
    """Whether an error has switched off the feature, or one that it needs."""
    return name in _current().failed or any(map(has_failed, FEATURES[name].needs))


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
    # A target also counts as missing if its parameters differ from those in parameters.py.
    missing = [hook for hook in feature.hooks if not exists(module, feature, hook)]
    if missing_required := [hook for hook in missing if hook.required]:
        switch_off(name, describe_missing(module, feature, missing_required))
        return None
    # A hook that has `versions` is known to be absent from some releases of the library.
    if unexpected := [hook for hook in missing if not hook.versions and feature.name_of(hook) not in disabled]:
        warn_once(name, f"{name} is incomplete because {describe_missing(module, feature, unexpected)}")

    dynamo.connect()
    unused = [hook.target for hook in feature.hooks if hook in missing or feature.name_of(hook) in disabled]
    return Patches(feature, module, unused)


def require(name: str) -> "Patches":
    """Acquire an essential feature. Raises UsageError if it is off."""
    if (acquired := acquire(name)) is None:
        hint = "remove it from disable_hooks, or use a supported version of torch"
        raise UsageError(f"the hook feature {name} is off, so {FEATURES[name].without}", hint)
    return acquired


# Attaching hooks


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

    @property
    def guard(self) -> Guard:
        """The feature's guard, which all its Patches share."""
        process = _current()
        name = self.feature.name
        if name not in process.guards:
            process.guards[name] = Guard(name, process.warn)
        return process.guards[name]

    def uses(self, target: str) -> bool:
        return self._used[target]

    def targets(self, kind: Kind = Kind.WRAPPER) -> list[str]:
        """The feature's targets of one kind that are in use."""
        return [hook.target for hook in self.feature.hooks if hook.kind is kind and self.uses(hook.target)]

    def around(self, target: str, around: Callable[..., Any], *, on: object = None, optional: bool = False) -> None:
        """Make calls of the target call `around(original, ...)`, unless they already do. See `replace` for `on`.

        If an `optional` wrapper fails, the call goes on without it. See `Guard.around`.
        """
        wrap = partial(_wrap_optional, self.guard) if optional else dynamo.wrap
        make_wrapper = partial(wrap_once, wrap, around)  # takes the original, and returns its wrapper
        self._wrap(target, make_wrapper, on)

    def observe(self, target: str, observer: dynamo.Observer, guard: Guard | None = None, *, on: object = None) -> None:
        """Call `observer` with the arguments of each call of the target, under `guard` or else the feature's.

        The target runs exactly once, and its result or exception stands. The observer's exception goes to the guard.
        A plain function runs before the target. A generator runs around it, or returns early to ignore the call:

            def observer(batches):
                began_at = time.monotonic()
                batch, error = yield
                ...
        """
        wrap_guarded = partial(dynamo.wrap_with_observer, guard=guard or self.guard)
        make_wrapper = partial(wrap_once, wrap_guarded, observer)
        self._wrap(target, make_wrapper, on)

    def _wrap(self, target: str, make: Callable[[Any], Any], on: object) -> None:
        """Replace the target with `make(original)`, and keep `make` so that `rewrap_replaced` can do that again."""
        self.replace(target, make, on=on)
        if on is None:
            self._wrappers.append((target, make))

    def rewrap_replaced(self, is_wanted: Callable[[str], bool]) -> None:
        """Wrap the wanted targets again if somebody else has replaced them with other functions since.

        The replacement may call what it has replaced, so their hooks must tolerate being nested in themselves.
        """
        for target, make in self._wrappers:
            if is_wanted(target) and inspect.isfunction(get_attribute(*locate(self.module, target))):
                self.replace(target, make)

    def on_lookup(self, target: str, choose: Callable[[Any], Any]) -> None:
        """Call `choose(method)` whenever the method is looked up. Unless it returns None, that is used instead."""
        self.replace(target, partial(WatchedMethod, self.guard.wrap(choose)))

    def replace(self, target: str, make: Callable[[Any], Any], *, on: object = None) -> None:
        """Replace the target with `make(original)`, which must hide itself from Dynamo.

        With `on`, only that instance is changed. A function of a module is also replaced in the modules that have
        imported it by name, so it makes no difference whether they were imported before or after.
        """
        if not self.uses(target):
            return
        if on is None:
            owner, name = locate(self.module, target)
        else:
            owner = on
            name = target.rpartition(".")[2]

        original = get_attribute(owner, name)
        if (replacement := make(original)) is original:
            return
        self._set(owner, name, replacement)
        if on is None and isinstance(owner, ModuleType) and callable(original):
            self._replace_imported_copies(name, original, replacement)

    def _replace_imported_copies(self, name: str, original: object, replacement: object) -> None:
        """Replace a function in the modules that have run `from module import name`."""
        for module in imported_copies.find(name, original):
            self._set(module, name, replacement)

    def _set(self, owner: Any, name: str, value: object) -> None:
        """Set an attribute, and record how `remove` can restore it."""
        self._undo.append(partial(restore_attribute, owner, name, value, vars(owner).get(name, ABSENT)))
        store_attribute(owner, name, value)

    def on_audit_events(self, listener: audit_events.Listener, *, optional: bool = True) -> None:
        """Call `listener(event, arguments)` before each audited operation of this feature.

        The errors of a listener that is not `optional` reach the script, and prevent the operation.
        """
        guarded = self.guard.wrap(listener) if optional else listener
        self._undo += [audit_events.listen(event, guarded) for event in self.targets(Kind.AUDIT)]

    def on_step(
        self, target: str, listener: optimizer_steps.Listener, *, after_closure: bool = False, optional: bool = True
    ) -> None:
        """Call `listener(optimizer)` at every optimizer step. The target is BEFORE_STEP or AFTER_STEP.

        The errors of a listener that is not `optional` reach the script.
        """
        if self.uses(target):
            register = get_attribute(*locate(self.module, target))
            guarded = self.guard.wrap(listener) if optional else listener
            self._undo.append(optimizer_steps.listen(target, register, guarded, after_closure=after_closure))

    def register(self, target: str, on: object, hook: Callable[..., Any]) -> None:
        """Pass `hook` to the target, a method of `on` that registers hooks and returns a handle."""
        if self.uses(target):
            self._undo.append(getattr(on, target.rpartition(".")[2])(dynamo.hide_from_compiler(hook)).remove)

    def on_remove(self, undo: Callable[[], object]) -> None:
        """Have `remove` call `undo`, for a hook that several features share."""
        self._undo.append(undo)

    def remove(self) -> None:
        """Undo everything. An attribute that somebody else has replaced since stays as it is."""
        self._wrappers.clear()
        while self._undo:
            self._undo.pop()()


def _wrap_optional(guard: Guard, original: Callable[..., Any], hook: Callable[..., Any]) -> Callable[..., Any]:
    return dynamo.wrap(original, guard.around(hook))
