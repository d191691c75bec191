"""Parses a block of job file fields into a struct, rejecting unknown and duplicate ones.

A *block* is a YAML mapping with fixed keys, such as `restart:`. Like every field type (`Kind`), it can `read` a YAML
node, `show` a value as YAML data, and give its JSON `schema`. After a mistake, `read` adds to `problems` and returns
BAD. A field whose `show` returns OMIT is not written.
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

import msgspec

from zrun.spec.field_types.kinds import BAD, FALSE_WORDS, OMIT, Kind, describe_node, unique_pairs
from zrun.spec.field_types.names import unknown_field
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar
from zrun.spec.syntax.problem import Problems

REQUIRED: Final = object()

_SWITCHED_OFF = {"checkpoint": "checkpoint: {every: 365d, initial: false, memory_every: off}"}
"""What to suggest for `BLOCK: off`, where the block has no such switch."""


@dataclass(frozen=True, slots=True)
class Field:
    """A field definition, from which the parser, error messages, JSON schema and docs are derived."""

    name: str
    kind: Kind
    doc: str
    attribute_names: tuple[str, ...] = ()
    """The struct attributes to set; with several, the value is a tuple. Default: the name, plus its unit if any."""
    required: bool = False

    def to_struct_attributes(self, value: Any) -> dict[str, Any]:
        """Map a parsed value to struct attributes.

        For example, `nodes: 2:4` is parsed as (2, 4), and becomes `nodes_min=2` and `nodes_max=4`.
        """
        return (
            dict(zip(self.attribute_names, value, strict=True))
            if len(self.attribute_names) > 1
            else {self.attribute_names[0]: value}
        )

    def read_from_struct(self, struct: Any) -> Any:
        """Read the field's value from a struct; the inverse of `to_struct_attributes`."""
        values = tuple(getattr(struct, name) for name in self.attribute_names)
        return values if len(values) > 1 else values[0]


def _find_attribute(struct: type[msgspec.Struct], name: str) -> str:
    """Return the struct's attribute for a field, which may add a unit: `grace` is stored as `grace_s`."""
    return next(name + unit for unit in ("", "_s", "_bytes", "_steps") if name + unit in struct.__struct_fields__)


class Block(Kind):
    """A mapping with fixed field names that parses to `struct`."""

    def __init__(
        self, struct: type[msgspec.Struct], fields: tuple[Field, ...], expects: str = "a block of fields"
    ) -> None:
        self.struct = struct
        self.fields = tuple(
            replace(field, attribute_names=field.attribute_names or (_find_attribute(struct, field.name),))
            for field in fields
        )
        self.expects = expects
        self.by_name = {field.name: field for field in self.fields}

    @cached_property
    def _attributes(self) -> dict[str, msgspec.structs.FieldInfo]:
        return {info.name: info for info in msgspec.structs.fields(self.struct)}

    def default(self, field: Field) -> Any:
        """Return the field's default, or REQUIRED."""
        infos = [self._attributes[name] for name in field.attribute_names]
        if field.required or any(info.required for info in infos):
            return REQUIRED
        values = tuple(
            info.default if info.default is not msgspec.NODEFAULT else info.default_factory() for info in infos
        )
        return values if len(values) > 1 else values[0]

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        values = self.collect(node, path, problems)
        return BAD if values is BAD else self.struct(**values)

    def collect(self, node: Node, path: str, problems: Problems) -> Any:
        """Return the struct attributes that the block sets, or BAD."""
        if isinstance(node, Scalar) and node.empty:  # `restart:` with nothing below it sets no field
            node = MappingNode(node.span)
        if not isinstance(node, MappingNode):
            names = ", ".join(self.by_name)
            says_off = isinstance(node, Scalar) and node.text.lower() in FALSE_WORDS
            hint = _SWITCHED_OFF.get(path, "") if says_off else ""
            message = f"{path}: {describe_node(node)} is not a block"
            problems.add(node.span, message, expected=f"a block with {names}", suggestion=hint)
            return BAD

        values: dict[str, Any] = {}
        problems_before = problems.count
        for name, child in unique_pairs(node, path, problems):  # reports and skips duplicate keys
            field = self.by_name.get(name.text)
            field_path = f"{path}.{name.text}" if path else name.text
            if problems.is_at_display_limit:  # no further problem would be shown
                break
            if field is None:
                unknown_field(name, path, tuple(self.by_name), problems)
                continue
            value = field.kind.read(child, field_path, problems)
            if value is not BAD:
                values |= field.to_struct_attributes(value)

        for field in self.fields:
            if self.default(field) is REQUIRED and node.get(field.name) is None:
                hint = f"add a line {path + '.' if path else ''}{field.name}: ..."
                problems.add(node.span, f"{field.name} is missing", expected=field.kind.expects, suggestion=hint)
        return values if problems.count == problems_before else BAD

    def show(self, value: Any) -> Any:
        values = {field.name: field.kind.show(field.read_from_struct(value)) for field in self.fields}
        return {name: part for name, part in values.items() if part is not OMIT}

    def schema(self) -> dict[str, Any]:
        properties = {}
        required = []
        for field in self.fields:
            field_schema = {"description": field.doc, **field.kind.schema()}
            default = self.default(field)
            if default is REQUIRED:
                required.append(field.name)
            elif not isinstance(field.kind, Block) and (shown := field.kind.show(default)) is not OMIT:
                # A nested block is left out here, because each of its fields has its own default.
                field_schema["default"] = shown
            properties[field.name] = field_schema

        # An empty block is null in YAML, and is valid if no field is required.
        block: dict[str, Any] = {"type": ["object", "null"] if not required else "object"}
        block |= {"additionalProperties": False, "properties": properties}
        return block | ({"required": required} if required else {})
