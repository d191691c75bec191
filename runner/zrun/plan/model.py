"""Describes a model by its parameter counts and wrap units, and parses `--wrap`.

A *wrap unit* is a module that FSDP gathers as a whole. The *root* has the parameters that are in no unit. `zrun plan`
takes the units' sizes as `--wrap`, whose parser is the second half of this file:

    sequence   terms separated by `,` or `+`
    term       a size (`420M`), a repeated term (`3x420M`), or a sequence in parentheses
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from zrun.core.errors import UsageError

_MAX_UNITS: Final = 100_000
_MAX_DEPTH: Final = 8
_TOKEN: Final = re.compile(r"\s*(?:(\d{1,6})\s*[xX]|(\d{1,19}(?:\.\d{1,9})?[kKMBGT]?)|([(),+]))\s*")
"""Its three groups are the fields of `_Token`."""
_SCALE: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9, "G": 10**9, "T": 10**12}


@dataclass(frozen=True, slots=True)
class Unit:
    """One wrapped module. A tied parameter counts in the first unit that uses it."""

    params: int
    trainable_params: int


@dataclass(frozen=True, slots=True)
class Model:
    """A model with its `wrap_units` in forward order. The root holds the rest and stays gathered through backward."""

    params: int
    trainable_params: int
    wrap_units: tuple[Unit, ...] = ()
    source: str = "params"
    """Where the size comes from, such as a file's path, for the plan's heading."""

    @property
    def root_unit(self) -> Unit:
        return Unit(
            self.params - sum(unit.params for unit in self.wrap_units),
            self.trainable_params - sum(unit.trainable_params for unit in self.wrap_units),
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "params": self.params,
            "trainable": self.trainable_params,
            "units": len(self.wrap_units),
            "largest_unit": max((unit.params for unit in self.wrap_units), default=None),
            "root_params": self.root_unit.params,
            "source": self.source,
        }


def build_model(params: int, frozen: int, units: Sequence[int], source: str) -> Model:
    """Build a model from counts, spreading frozen parameters evenly. Raises UsageError if the counts conflict."""
    if frozen > params:
        raise UsageError(
            f"{frozen:,} frozen parameters exceed the total of {params:,}", "--frozen must not exceed --params"
        )
    if any(size < 1 for size in units):
        raise UsageError("a wrap unit must hold at least one parameter")
    if sum(units) > params:
        raise UsageError(
            f"the wrap units hold {sum(units):,} parameters, but the model has only {params:,}",
            "make --wrap smaller or --params larger; the remaining parameters form the root unit",
        )

    trainable_share = (params - frozen) / params
    return Model(params, params - frozen, tuple(Unit(size, round(size * trainable_share)) for size in units), source)


def even_units(params: int, layers: int, outside: int) -> list[int]:
    """Return one equal unit per layer, leaving `outside` parameters to the root."""
    return [(params - outside) // layers] * layers


@dataclass(frozen=True, slots=True)
class Wrap:
    """Unit sizes in order: `units` as written, and `groups` with each parenthesized list merged into one.

    For example, `2x(3,4)` has the units (3, 4, 3, 4) and the groups (7, 7). The plan compares the two ways to wrap.
    """

    units: tuple[int, ...]
    groups: tuple[int, ...]


class _Token(NamedTuple):
    """One token of `--wrap`. Exactly one field is set: the `16` of `16x`, a size such as `420M`, or punctuation."""

    times: str
    size: str
    punctuation: str


def parse_wrap(text: str) -> Wrap:
    """Parse text such as `16x(3x420M,430M)`, which has 64 units in 16 groups. Raises UsageError if it is invalid."""
    tokens: list[_Token] = []
    position = 0
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise _syntax_error(text)
        tokens.append(_Token(*match.groups(default="")))
        position = match.end()

    wrap, end = _parse_sequence(text, tokens, 0, depth=0)
    # Tokens are left over, as in `3M)`, or there are no units, as in `0x3M`.
    if end != len(tokens) or not wrap.units:
        raise _syntax_error(text)
    return wrap


def _parse_sequence(text: str, tokens: list[_Token], position: int, depth: int) -> tuple[Wrap, int]:
    """Parse terms separated by commas or plus signs, up to `)` or the end."""
    wrap, position = _parse_term(text, tokens, position, depth)
    while position < len(tokens) and tokens[position].punctuation in {",", "+"}:
        term, position = _parse_term(text, tokens, position + 1, depth)
        wrap = Wrap(wrap.units + term.units, wrap.groups + term.groups)
    if len(wrap.units) > _MAX_UNITS:
        raise UsageError(f"--wrap: more than {_MAX_UNITS:,} units")
    return wrap, position


def _parse_term(text: str, tokens: list[_Token], position: int, depth: int) -> tuple[Wrap, int]:
    """Parse a repeated term, a size or a list in parentheses. Return it with the position of the next token."""
    if position >= len(tokens) or depth > _MAX_DEPTH:
        raise _syntax_error(text)

    times, size, punctuation = tokens[position]
    if times:
        inner, position = _parse_term(text, tokens, position + 1, depth + 1)
        if len(inner.units) * int(times) > _MAX_UNITS:
            raise UsageError(f"--wrap: more than {_MAX_UNITS:,} units")
        return Wrap(inner.units * int(times), inner.groups * int(times)), position

    if size:
        suffix = size[-1] if size[-1].isalpha() else ""
        params = round(float(size.removesuffix(suffix)) * _SCALE[suffix])
        return Wrap((params,), (params,)), position + 1

    if punctuation == "(":
        inner, position = _parse_sequence(text, tokens, position + 1, depth + 1)
        if position < len(tokens) and tokens[position].punctuation == ")":
            return Wrap(inner.units, (sum(inner.units),)), position + 1
    raise _syntax_error(text)


def _syntax_error(text: str) -> UsageError:
    return UsageError(f"{text[:80]!r} is not a list of wrap units", "for example 64x400M, or 16x(3x420M,430M)")
