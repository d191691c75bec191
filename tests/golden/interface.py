"""What the manual shows of the interface, as a set of one-line facts. A compatible release keeps each and may add more.

The reference lists every route, job field, exit code, state, class of fault, name for `disable_hooks`, and option that is
not hidden. Any other name counts if its page has it as code. If the page links to the source of a class instead, all of
that class's public members count.
"""

import inspect
import pkgutil
import re
from functools import cache
from pathlib import Path
from unittest.mock import MagicMock

import click
from tests.docs.pages import DOCS, links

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

PACKAGES = ("zrun.worker", "zrun.client", "zrun.integrations.hf", "zrun.integrations.accelerate")
LAZY_CLASSES = ("zrun.integrations.lightning:ZrunCallback",)
_API_PAGES = (DOCS / "reference/python-api.md", DOCS / "reference/adapters.md")
_REFERENCE = tuple(sorted(DOCS.glob("reference/*.md")))
_CODES_PAGE = DOCS / "reference/error-codes.md"
_VARIABLES_PAGE = DOCS / "reference/environment.md"


def facts():
    found = {*_routes(), *_command("zrun", cli), *(f"job.yaml {path}" for path in paths())}
    for path in (*exported_names(), *LAZY_CLASSES):
        if _is_shown(path.partition(":")[2], _API_PAGES):
            found.update(_exported(path))
    for name in (*COMMANDS, *ALIASES):
        found.update(_command(f"zrun {name}", cli.get_command(None, name)))
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, errors.ZrunError) and _is_shown(name, _API_PAGES):
            found.update(f"{cls.__module__}:{name} is a {base.__name__}" for base in cls.__mro__[1:-2])
    failure_kinds = [kind for kind in FailureKind if _is_shown(kind.value, (_CODES_PAGE,))]
    for member in (*errors.Exit, *JobState, *FaultClass, *failure_kinds):
        found.add(f"{type(member).__name__}.{member.name} = {member.value}")
    found.update(f"zrun run --{name}" for name in torchrun_form.PARSER.names)  # it does not use click's parser
    found.update(f"job.yaml disable_hooks {name}" for name in table.names())
    found.update(f"code {code.value}" for code in (*ErrorCode, *Risk) if _is_shown(code.value, _REFERENCE))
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


@cache
def _code_in(pages):
    """Return the pages' code blocks and code spans."""
    return "\n".join(code for page in pages for code in re.findall(r"(?s)```.*?```|`[^`]+`", page.read_text()))


def _is_shown(name, pages):
    return re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", _code_in(pages)) is not None


def _is_member_shown(cls, name):
    linked_files = {target for page in _API_PAGES for target, _ in links(page)}
    is_linked = Path(inspect.getfile(cls)).resolve() in linked_files
    if name == "__init__":
        return is_linked or f"{cls.__name__}(" in _code_in(_API_PAGES)
    return not name.startswith("_") and (is_linked or _is_shown(name, _API_PAGES))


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
    yield from (f"{path}.{name}" for name in inspect.get_annotations(cls) if _is_member_shown(cls, name))
    for name, member in inspect.getmembers(cls):
        if not _is_member_shown(cls, name):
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
        if argument.nargs == -1:  # any number of values includes one
            yield f"{name} argument {position} nargs=1"
    for option in (p for p in command.params if isinstance(p, click.Option) and not p.hidden):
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
