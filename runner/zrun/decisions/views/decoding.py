"""Decodes the JSON of a view into its type from schema.py, so that a reader can rely on every key.

The JSON may come from an older or a newer release, or from a damaged file. A key that is missing or has another type
gets the blank of its type: None, "", 0, False, or an empty list or view. `IfAbsent` names another value for a missing
key. Unknown keys stay. For `--json`, print the JSON itself: a decoded view has values that its writer never stated.

msgspec and pydantic would reject such a view as a whole, and take too long to import for `zrun status`.
"""

from collections.abc import Callable
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, NotRequired, TypeVar, Union, cast, get_args, get_origin

from typing_extensions import is_typeddict

from zrun.decisions.views.schema import AttemptStatus, IfAbsent, IncidentSummary, JobStatus

_View = TypeVar("_View")
_Decoder = Callable[[Any], Any]


class StatusView(JobStatus):
    """A job's status as a command knows it.

    If no coordinator answers, it comes from verdict.json, which has no live data. Without that file, it is all blank.
    """

    live: bool
    """Whether a coordinator has just answered."""
    condition: str | None
    """Shown in place of a `state` that may be out of date."""
    secrets_missing: list[str]
    timed_out: bool
    """Decides the exit code of a status without `exit_code`."""


def decode(shape: type[_View], data: object) -> _View:
    """Return a copy of the JSON value `data` that has every key of the TypedDict `shape`, at every level."""
    return cast("_View", _decoder(cast("Any", shape))(data))


def decode_status(data: object) -> StatusView:
    """Decode a status object or the contents of verdict.json."""
    return decode(StatusView, data)


def last_attempt(status: JobStatus) -> AttemptStatus:
    """Return the newest attempt, or a blank one."""
    return status["attempts"][-1] if status["attempts"] else decode(AttemptStatus, {})


def last_incident(status: JobStatus) -> IncidentSummary:
    """Return the newest incident, or a blank one."""
    return status["incidents"][-1] if status["incidents"] else decode(IncidentSummary, {})


@cache
def _decoder(shape: Any) -> _Decoder:
    """Build the function that turns any JSON value into one of type `shape`."""
    # For `list[int]`, the origin is `list` and the arguments are `(int,)`.
    origin = get_origin(shape)
    arguments = get_args(shape)

    if shape is Any:
        return lambda data: data
    if is_typeddict(shape):
        return _view_decoder(shape)
    if origin in (NotRequired, Annotated):
        return _decoder(arguments[0])
    if origin is list:
        return _list_decoder(arguments[0])
    if origin is dict:
        decode_entry = _decoder(arguments[1])
        return lambda data: {key: decode_entry(value) for key, value in data.items()} if isinstance(data, dict) else {}
    if origin in (Union, UnionType):
        return _union_decoder(arguments)

    # What remains is str, int, float or bool. Calling such a type gives its blank.
    accepted = _json_types(shape)
    blank = shape()
    return lambda data: data if isinstance(data, accepted) else blank


def _view_decoder(shape: Any) -> _Decoder:
    """Build the decoder of a TypedDict."""
    fields = [(key, _decoder(field), _if_absent(field)) for key, field in shape.__annotations__.items()]

    def decode_view(data: object) -> dict[str, Any]:
        view = dict(data) if isinstance(data, dict) else {}
        for key, decode_field, absent in fields:
            if absent is not None and key not in view:
                # `same_as` names an earlier key, which is decoded by now.
                view[key] = view[absent.same_as] if absent.same_as else absent.value
            view[key] = decode_field(view.get(key))
        return view

    return decode_view


def _list_decoder(item_shape: Any) -> _Decoder:
    """Build the decoder of a list, which leaves out the items of another type."""
    accepted = _json_types(item_shape)
    decode_item = _decoder(item_shape)

    def decode_list(data: object) -> list[Any]:
        items = data if isinstance(data, list | tuple) else ()
        return [decode_item(item) for item in items if isinstance(item, accepted)]

    return decode_list


def _union_decoder(members: tuple[Any, ...]) -> _Decoder:
    """Build a decoder that uses the first member type that fits. The blank is None if the union allows it."""
    choices = [(_json_types(member), _decoder(member)) for member in members if member is not NoneType]
    blank = None if NoneType in members else members[0]()

    def decode_member(data: object) -> Any:
        for accepted, decode_choice in choices:
            if isinstance(data, accepted):
                return decode_choice(data)
        return blank

    return decode_member


def _json_types(shape: Any) -> tuple[type, ...]:
    """Return the classes of the values that can stand for `shape`."""
    if shape is Any:
        return (object,)
    if get_origin(shape) in (Union, UnionType):
        return tuple(kind for member in get_args(shape) for kind in _json_types(member))
    kind = dict if is_typeddict(shape) else get_origin(shape) or shape
    return {float: (float, int), list: (list, tuple)}.get(kind, (kind,))


def _if_absent(field: Any) -> IfAbsent | None:
    """Return the `IfAbsent` of a field such as `NotRequired[Annotated[bool, IfAbsent(True)]]`, if it has one."""
    if get_origin(field) is NotRequired:
        field = get_args(field)[0]
    return get_args(field)[1] if get_origin(field) is Annotated else None
