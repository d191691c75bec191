"""Samples of every journal event, with a distinct value in each field."""

import itertools
from typing import get_args

import msgspec
from msgspec import inspect

from zrun.decisions.events import Event


def as_json(value):
    return msgspec.json.decode(msgspec.json.encode(value))


def samples(union):
    return [_sample(inspect.type_info(cls), itertools.count(1)) for cls in get_args(union)]


def record():
    return [
        {"codec": "event", "value": as_json(event), "hex": msgspec.msgpack.encode(event).hex()}
        for event in samples(Event)
    ]


def _sample(kind, counter):
    match kind:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            return kind.cls(*(_sample(field.type, counter) for field in kind.fields))
        case inspect.UnionType():
            return _sample(kind.types[0], counter)
        case inspect.EnumType():
            return list(kind.cls)[-1]
        case inspect.LiteralType():
            return kind.values[-1]
        case inspect.DictType():
            return {_sample(kind.key_type, counter): _sample(kind.value_type, counter)}
        case inspect.TupleType():
            return [_sample(item, counter) for item in kind.item_types]
        case inspect.CollectionType():
            return [_sample(kind.item_type, counter)]
    n = next(counter)
    values = {inspect.BoolType: True, inspect.IntType: n, inspect.FloatType: n + 0.5, inspect.BytesType: b"%d" % n}
    return values.get(type(kind), f"text-{n}")
