"""Finds the script's models and optimizers, in a way that a restart can repeat.

A restart must find them before it has read any state, so each has a *route*: the name of a function or module (a
*scope*), and then attribute names and positions. `["main", "trainer", "nets", 0]` leads to `trainer.nets[0]` in
`main()`. Routes avoid the *late* variables, which the training loops assign, because a restart may not have those yet.

A `Viewer` lists the items and attributes of a value. It needs `own`, which says which modules are the script's code.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from zrun.capture.saving.plan import Route
from zrun.capture.script.frames import Scope
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, bulk
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.views.view import UnseenError
from zrun.capture.variables.views.viewer import Viewer
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components.optimizer import tensors_in
from zrun.state.data.walker import CONTAINERS, Found, Walker


class _RouteCandidate(NamedTuple):
    route: Route
    target: Any
    """A module or an optimizer."""
    is_late: bool
    """Whether the route begins at a variable that the loops assign."""


def find_routes(own: OwnCode, scopes: list[Scope]) -> tuple[list[Route], list[Route]]:
    """Return the routes to the outermost models with parameters, and to the outermost optimizers."""
    search = _ComponentSearch(own)
    # An object keeps the first route that is found, so the late variables are searched last.
    candidates = [*search.candidates(scopes, late=False), *search.candidates(scopes, late=True)]
    # An optimizer that has no `param_groups` of its own only forwards to another, or is not initialized yet.
    optimizers = [
        candidate
        for candidate in candidates
        if isinstance(candidate.target, Optimizer) and "param_groups" in vars(candidate.target)
    ]
    modules = [candidate for candidate in candidates if isinstance(candidate.target, nn.Module)]
    trained_ids = {id(tensor) for optimizer in optimizers for tensor in tensors_in(optimizer.target.param_groups)}
    return _outermost_models(modules, trained_ids), _outermost_optimizers(optimizers)


def _outermost_models(modules: list[_RouteCandidate], trained_ids: set[int]) -> list[Route]:
    """Return the routes to the modules that have parameters, and are not part of another such module."""
    early_ids = {id(module.target) for module in modules if not module.is_late}
    models = []
    for module in modules:
        parameter_ids = set(map(id, module.target.parameters()))
        # A module that only a late variable reaches may be temporary, like a copy for an evaluation. It counts as a
        # model only if an optimizer trains it.
        if id(module.target) not in early_ids:
            parameter_ids &= trained_ids
        if parameter_ids:
            models.append(module)

    submodule_ids = {id(child) for model in models for child in model.target.children()}
    return [model.route for model in models if id(model.target) not in submodule_ids]


def _outermost_optimizers(optimizers: list[_RouteCandidate]) -> list[Route]:
    """Return the routes to the optimizers that no other one wraps, as Lookahead or SAM would."""
    wrapped_ids: set[int] = set()
    for optimizer in optimizers:
        # `with_nested` takes and returns optimizers by name. The names do not matter here.
        nested = with_nested({"": optimizer.target}).values()
        wrapped_ids.update(id(inner) for inner in nested if inner is not optimizer.target)
    return [optimizer.route for optimizer in optimizers if id(optimizer.target) not in wrapped_ids]


def follow(own: OwnCode, scopes: list[Scope], route: Route) -> Any:
    """Return the value at the end of a route, or MISSING."""
    viewer = Viewer(own, {})
    value = next((scope for scope in scopes if scope.name == route[0]), MISSING)
    for key in route[1:]:
        if value is MISSING or _is_atom(value):
            return MISSING
        view = viewer.view(value)
        if type(key) is int:
            value = dict(enumerate(view.items)).get(key, MISSING)
        else:
            value = view.members.get(str(key), MISSING)
    return value


def _is_atom(value: Any) -> bool:
    """Whether this is an immutable value such as a number, through which no route can lead."""
    return atoms.encode(value) is not MISSING


class _ComponentSearch(Walker):
    """Finds modules and optimizers. The Walker calls the overrides `items` and `members` to learn what to enter."""

    def __init__(self, own: OwnCode) -> None:
        super().__init__()
        self._viewer = Viewer(own, {})

    def candidates(self, scopes: list[Scope], *, late: bool) -> Iterator[_RouteCandidate]:
        """Yield each module and optimizer with its route, from the variables that are `late`, or from the others."""
        for scope in scopes:
            # The walk starts at each variable, and knows it by a path. For example, {"main.trainer": "trainer"}.
            names = {
                f"{scope.name}.{name}": name for name in scope.variables if (name in scope.loop_assigned_names) == late
            }
            for entry in self.walk((path, scope.variables[name]) for path, name in names.items()):
                # `self.paths` has the objects that the walk has met before. Only an object's first route counts.
                if issubclass(type(entry.value), (nn.Module, Optimizer)) and id(entry.value) not in self.paths:
                    route = _route_to(entry, scope.name, names)
                    yield _RouteCandidate(route, entry.value, is_late=late)

    def items(self, _entry: Found) -> None:
        # Give the Walker no items, because `members` lists them too, under their positions.
        return None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        value = entry.value
        # A large container is taken for data, such as a list of samples. A model inside one gets no route through it.
        is_data = issubclass(type(value), CONTAINERS) and bulk.is_large(value)
        if is_data or _is_atom(value):
            return None
        with suppress(UnseenError):  # the Viewer cannot look into this value, which the first save will report
            view = self._viewer.view(value)
            return view.members | {str(position): item for position, item in enumerate(view.items)}
        return None


def _route_to(entry: Found, scope_name: str, variable_names: Mapping[str, str]) -> Route:
    """Return the route to a value that the walk has found. `variable_names` has the walk's starting points, by path."""
    # For `trainer.nets[0]`, the holders are the entries of `nets` and of `trainer`, in this order.
    variable, *links = reversed([entry, *entry.holders()])
    return [scope_name, variable_names[variable.path], *(_step_of(link.key) for link in links)]


def _step_of(key: str) -> str | int:
    """Return one element of a route: an item's position, or an attribute's name."""
    return int(key) if key.isdigit() else key
