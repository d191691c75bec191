"""The public interface as a set of one-line facts. A compatible release keeps every fact and may add more."""

import inspect
import pkgutil
import re
from pathlib import Path
from unittest.mock import MagicMock

import click

from zrun.cli.commands.running import torchrun_form
from zrun.cli.commands.table import ALIASES, COMMANDS
from zrun.cli.main import cli
from zrun.coordinator.api.app import create_api
from zrun.core import env, errors
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.hooks import table
from zrun.core.states import FaultClass, JobState
from zrun.restart.verify.results import Risk
from zrun.spec.fields import paths
from zrun.wire.order import End, Lease
from zrun.wire.report import Doing

PACKAGES = ("zrun.worker", "zrun.client", "zrun.integrations.hf", "zrun.integrations.accelerate")
"""Everything in their `__all__` is public."""
LAZY_CLASSES = ("zrun.integrations.lightning:ZrunCallback",)
_GENERATED = frozenset({"__delattr__", "__eq__", "__hash__", "__repr__", "__setattr__"})
"""The methods of any dataclass."""
_VARIABLES_PAGE = Path(__file__).parents[2] / "docs/reference/environment.md"


def facts():
    found = {*_routes(), *_command("zrun", cli), *(f"job.yaml {path}" for path in paths())}
    for path in (*exported_names(), *LAZY_CLASSES):
        found.update(_exported(path))
    for name in (*COMMANDS, *ALIASES):
        found.update(_command(f"zrun {name}", cli.get_command(None, name)))
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, errors.ZrunError):
            found.update(f"{cls.__module__}:{name} is a {base.__name__}" for base in cls.__mro__[1:-2])
    for enum in (errors.Exit, JobState, FaultClass, FailureKind, Doing, End, Lease):
        found.update(f"{enum.__name__}.{member.name} = {member.value}" for member in enum)
    found.update(f"zrun run --{name}" for name in torchrun_form.PARSER.names)  # it does not use click's parser
    found.update(f"job.yaml disable_hooks {name}" for name in (*table.names(), *table.RETIRED))
    found.update(f"code {code.value}" for code in (*ErrorCode, *Risk))
    documented = re.findall(r"ZRUN_\w+", _VARIABLES_PAGE.read_text())
    found.update(f"variable {name}" for name in documented if name in vars(env).values())
    return found


def exported_names():
    return [f"{package}:{name}" for package in PACKAGES for name in pkgutil.resolve_name(package).__all__]


def response_keys():
    """Return a fact for each JSON key of each route's answer, by its path. The names of the models may change."""
    schema = _openapi()
    return {
        f"{method.upper()} {path} {status} {key}"
        for path, operations in schema["paths"].items()
        for method, operation in operations.items()
        for status, response in operation["responses"].items()
        for content in response.get("content", {}).values()
        for key in _keys(content.get("schema", {}), schema["components"]["schemas"], "")
    }


def _keys(model, models, above):
    if "$ref" in model:
        model = models[model["$ref"].rpartition("/")[2]]
    for choice in model.get("anyOf", ()):
        yield from _keys(choice, models, above)
    for name, member in model.get("properties", {}).items():
        yield f"{above}.{name}"
        yield from _keys(member, models, f"{above}.{name}")
    for member in (model.get("items"), model.get("additionalProperties")):
        if isinstance(member, dict):
            yield from _keys(member, models, f"{above}[]")


def _exported(path):
    value = pkgutil.resolve_name(path)
    yield path
    if inspect.isclass(value):
        yield from _class(path, value)
    else:
        yield from _signature(path, value)


def _class(path, cls):
    if issubclass(cls, Exception):
        yield from (f"{path} is a {base.__name__}" for base in cls.__mro__[1:-2])
    yield from (f"{path}.{name}" for name in inspect.get_annotations(cls) if not name.startswith("_"))
    for name, member in inspect.getmembers(cls):
        # The frameworks call their hooks; users do not.
        if name.startswith(("_", "on_")) and not name.endswith("__"):
            continue
        if name in _GENERATED:
            continue
        if isinstance(member, property):
            yield f"{path}.{name}"
        elif inspect.isfunction(member) and member.__module__.startswith("zrun."):
            yield from _signature(f"{path}.{name}", member, skipped=1)
        elif inspect.ismethod(member) and member.__module__.startswith("zrun."):
            yield from _signature(f"{path}.{name}", member)


def _signature(name, function, skipped=0):
    parameters = list(inspect.signature(function).parameters.values())[skipped:]
    named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    yield f"{name} requires {[p.name for p in named if p.default is p.empty]}"
    for position, p in enumerate(parameters):
        place = f" at {position}" if p.kind <= p.POSITIONAL_OR_KEYWORD else ""
        yield f"{name} takes {p.replace(annotation=p.empty) if p in named else p.kind.description}{place}"


def _command(name, command):
    yield f"{name} requires {[p.name for p in command.params if p.required]}"
    for position, argument in enumerate(p for p in command.params if isinstance(p, click.Argument)):
        yield f"{name} argument {position} nargs={argument.nargs}"
    for option in (p for p in command.params if isinstance(p, click.Option)):
        for flag in (*option.opts, *option.secondary_opts):
            yield f"{name} {flag}{'' if option.is_flag else ' VALUE'}{'...' if option.multiple else ''}"
            yield from (f"{name} {flag} {choice}" for choice in getattr(option.type, "choices", ()))
    for subname, subcommand in getattr(command, "commands", {}).items():
        yield from _command(f"{name} {subname}", subcommand)


def _openapi():
    return create_api(MagicMock(), MagicMock(), MagicMock()).openapi()


def _routes():
    schema = _openapi()
    for path, operations in schema["paths"].items():
        for method, operation in operations.items():
            route, parameters = f"{method.upper()} {path}", operation.get("parameters", [])
            yield f"{route} requires {sorted(p['name'] for p in parameters if p['required'])}"
            yield from (f"{route} {p['in']} {p['name']}" for p in parameters if not p["required"])
            for name, model in schema["components"]["schemas"].items():
                if f"/{name}'" in str(operation.get("requestBody")):
                    yield f"{route} body requires {sorted(model.get('required', []))}"
                    yield from (f"{route} body {field}" for field in model["properties"])
