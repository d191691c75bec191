"""Parses `data.on_bad_loss`: off, skip, stop, or a block with a loss spike threshold.

With `{do: skip, factor: 10}`, a loss also counts as bad if it is over ten times the median of the recent losses.
"""

from typing import Any, Final

from zrun.spec.field_types.kinds import BAD, Kind, ScalarKind, choice, describe_node, unique_pairs
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar
from zrun.spec.syntax.problem import Problems, Wrong, quoted

LARGEST: Final = 1_000_000.0


def _parse_factor(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise Wrong(f"{quoted(text)} is not a number", "for example 10") from None
    if not 1 < value <= LARGEST:
        raise Wrong(f"{quoted(text)} must be above 1 and at most {LARGEST:.0f}")
    return value


def _show_factor(value: float) -> float | int:
    return int(value) if value == int(value) else value


_FACTOR: Final = ScalarKind(
    "a number above 1", _parse_factor, {"type": "number", "exclusiveMinimum": 1, "maximum": LARGEST}, _show_factor
)
_BLOCK_ACTION: Final = choice("skip", "stop")
_PLAIN_ACTION: Final = choice("off", "skip", "stop")
_BLOCK_FIELDS: Final[dict[str, ScalarKind]] = {"do": _BLOCK_ACTION, "factor": _FACTOR}


class OnBadLoss(Kind):
    """Parses to (action, factor or None)."""

    expects = "off | skip | stop, or {do: skip | stop, factor: a number above 1}"

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if isinstance(node, Scalar):
            word = _PLAIN_ACTION.read(node, path, problems)
            return BAD if word is BAD else (word, None)
        if not isinstance(node, MappingNode):
            return self.reject(node, f"{path}: {describe_node(node)} is not allowed here", problems)

        problems_before = problems.count
        values: dict[str, Any] = {"do": "skip", "factor": None}
        for name, child in unique_pairs(node, path, problems):
            kind = _BLOCK_FIELDS.get(name.text)
            if kind is None:
                problems.add(name.span, f"{path} has no field {quoted(name.text)}", expected=self.expects)
            else:
                values[name.text] = kind.read(child, f"{path}.{name.text}", problems)
        return (values["do"], values["factor"]) if problems.count == problems_before else BAD

    def show(self, value: Any) -> Any:
        action, factor = value
        return action if factor is None else {"do": action, "factor": _show_factor(factor)}

    def schema(self) -> dict[str, Any]:
        block = {
            "type": "object",
            "additionalProperties": False,
            "properties": {name: kind.json_schema for name, kind in _BLOCK_FIELDS.items()},
        }
        return {"anyOf": [_PLAIN_ACTION.json_schema, block]}


ON_BAD_LOSS: Final = OnBadLoss()
