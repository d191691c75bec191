"""Parses and formats durations, sizes, intervals and ranges. Parsers raise Wrong for invalid input."""

import re
from collections.abc import Callable
from decimal import Decimal
from typing import Final

from zrun.spec.syntax.problem import Wrong, quoted

# DURATION and SIZE are what an error says is expected. The two FORMs are the patterns of the JSON schema.
DURATION: Final = "a duration such as 90s, 15m, 2h, 7d or 1-00:00:00"
SIZE: Final = "a size such as 512MiB, 64GiB or 2TB"
DURATION_FORM: Final = (
    r"^(([0-9]+(\.[0-9]+)?(ms|s|m|h|d|w))+|[0-9]+(:[0-5][0-9]){2}"
    r"|[0-9]+-([01]?[0-9]|2[0-3])(:[0-5][0-9]){0,2})$"
)
SIZE_FORM: Final = r"^[0-9]+(\.[0-9]+)?(B|kB|KB|MB|GB|TB|PB|KiB|MiB|GiB|TiB|PiB)$"
LONGEST_S: Final = 3650 * 86400.0
LARGEST: Final = 2**63 - 1

_SECONDS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0, "w": 604800.0}
_TIME_UNITS: Final = "ms, s, m, h, d or w"
_BYTES: Final = {
    "B": 1,
    "kB": 10**3,
    "KB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "PB": 10**15,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
    "PiB": 2**50,
}
_UNIT_NAMES: Final = {
    "ms": ("msec", "millisecond"),
    "s": ("sec", "second"),
    "m": ("min", "minute"),
    "h": ("hr", "hour"),
    "d": ("day",),
    "w": ("wk", "week"),
}
_SECONDS_BY_NAME: Final = {
    name: _SECONDS[unit]
    for unit, stems in _UNIT_NAMES.items()
    for name in (unit, *stems, *(f"{stem}s" for stem in stems))
} | {"us": 1e-6, "µs": 1e-6}
_BYTES_BY_NAME: Final = (
    {unit.lower(): size for unit, size in _BYTES.items()}
    | {unit[:length].lower(): size for unit, size in _BYTES.items() if "i" in unit for length in (1, 2)}
    | {"byte": 1, "bytes": 1}
)
"""The units in lower case, with `gi` and `g` short for `gib`. A single letter is binary, as in Slurm and Docker."""
_MULTIPLIERS: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6}
NUMBER: Final = r"(?:[0-9]{1,20}(?:_[0-9]{1,9}){0,6}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})(?:[eE][-+]?[0-9]{1,2})?"
_GROUPED: Final = re.compile(r"[1-9][0-9]{0,2}([,'\s])[0-9]{3}(?:\1[0-9]{3}){0,5}")
"""A number with separators between its thousands."""
_PART: Final = re.compile(rf"({NUMBER})\s*([A-Za-zµ]*)")
"""A number and its unit."""
_DURATION_PART: Final = re.compile(rf"({NUMBER}|\d+(?:\.\d+)?)\s*([A-Za-zµ]+)")
"""Likewise, but with any number of digits, as in the `0.30000000000000004s` that a script has computed."""
_DURATION_PARTS: Final = re.compile(rf"(?>{_DURATION_PART.pattern},?\s*(?:and\s+)?)+")
"""A duration of several such parts, as in `1h and 30m`."""
_STEP_UNIT: Final = re.compile(r"(?:step|iter|iteration|update)s?$", re.IGNORECASE)
_SLURM: Final = re.compile(r"(?:([0-9]{1,6})-)?([0-9]{1,6}):([0-9]{2}):([0-9]{2})")
"""[DAYS-]HOURS:MM:SS"""
_SLURM_DAYS: Final = re.compile(r"([0-9]{1,6})-([0-9]{1,2})(?::([0-9]{2}))?")
"""DAYS-HOURS[:MM]"""


def parse_integer(text: str, *, at_least: int = 0, at_most: int = LARGEST) -> int:
    """Read `1000`, `1_000`, `1,000`, `1e3` or `1k`."""
    if re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}", text):
        raise Wrong(f"the dot in {quoted(text)} could be a decimal point or separate thousands", "write only digits")

    digits = re.sub(r"\D", "", text) if _GROUPED.fullmatch(text) else text
    match = re.fullmatch(rf"([-+]?{NUMBER}) ?([kKM]?)", digits)
    exact = Decimal(match[1]) * _MULTIPLIERS[match[2]] if match else None
    if exact is None or exact != int(exact):
        raise Wrong(f"{quoted(text)} is not a whole number")

    value = int(exact)
    if value < at_least:
        raise Wrong(f"{text} is too small", f"{at_least} or more")
    if value > at_most:
        raise Wrong(f"{text} is too large", f"{at_most} or less")
    return value


def duration_s(text: str) -> float:
    """As `unbounded_duration_s`, but at most ten years, and rounded to microseconds."""
    value = unbounded_duration_s(text)
    if value > LONGEST_S:
        raise Wrong(f"{quoted(text)} is longer than ten years")
    return round(value, 6)


def is_slurm_duration(text: str) -> bool:
    """Whether the text has one of Slurm's forms, which look like a time of day or a date."""
    return bool(_SLURM.fullmatch(text) or _SLURM_DAYS.fullmatch(text))


def unbounded_duration_s(text: str) -> float:
    """`1h30m` or `90 min` -> 5400.0; Slurm's D-HH:MM:SS, HH:MM:SS, D-HH and D-HH:MM too."""
    if clock := _SLURM.fullmatch(text):
        return _clock_s(text, *clock.groups())
    if clock := _SLURM_DAYS.fullmatch(text):
        return _clock_s(text, *clock.groups(), None)  # this form has no seconds

    parts = _DURATION_PART.findall(text) if _DURATION_PARTS.fullmatch(text) else []  # pairs of number and unit
    if len(parts) == 1 and parts[0][1] == "M":
        raise Wrong(f"the M in {quoted(text)} could mean minutes, months or million", f"{parts[0][0]}m for minutes")
    if text == "0" or (parts and all(unit.lower() in _SECONDS_BY_NAME for _, unit in parts)):
        return sum((float(number) * _SECONDS_BY_NAME[unit.lower()] for number, unit in parts), 0.0)
    raise _duration_error(text)


def _clock_s(text: str, *parts: str | None) -> float:
    """Convert days, hours, minutes and seconds. Hours may exceed 23 only if days are omitted."""
    days, hours, minutes, seconds = (int(part or 0) for part in parts)
    has_days = parts[0] is not None
    for unit, value, limit in (("minutes", minutes, 60), ("seconds", seconds, 60), ("hours", hours, 24)):
        if value >= limit and (unit != "hours" or has_days):
            raise Wrong(f"{quoted(text)} has {value} {unit}", f"fewer than {limit}, for example 1-12:30:00")
    return days * 86400.0 + hours * 3600.0 + minutes * 60.0 + seconds


def _duration_error(text: str) -> Wrong:
    if re.fullmatch(NUMBER, text):
        return Wrong(
            f"{text} has no unit", f"{text}s for {text} seconds, {text}m for {text} minutes, {text}h for {text} hours"
        )
    if re.fullmatch(r"[0-9]+:[0-9]{2}", text):
        return Wrong(
            f"{quoted(text)} could be minutes and seconds or hours and minutes", "write for example 90s or 1h30m"
        )
    if match := _PART.fullmatch(text):
        return Wrong(f"unknown unit {quoted(match[2])}", _TIME_UNITS)
    return Wrong(f"{quoted(text)} is not a duration", _comma_hint(text))


def _comma_hint(text: str) -> str:
    return "a comma is ambiguous: write 1.5 or 1500" if re.search("[0-9],[0-9]", text) else ""


def show_duration(value: float) -> str:
    """The shortest exact form with one unit: 5400.0 -> `90m`; reads back as the same number."""
    for unit in ("d", "h", "m", "s"):
        count = value / _SECONDS[unit]
        if count and count == int(count):
            return f"{int(count)}{unit}"
    if not value:
        return "0s"
    text = f"{value:.6f}".rstrip("0").rstrip(".")
    return f"{text}s"


def size_bytes(text: str) -> int:
    """`8GiB` or `8G` -> 8589934592; `8GB` -> 8000000000."""
    match = _PART.fullmatch(text)
    if not match:
        raise Wrong(f"{quoted(text)} is not a size", _comma_hint(text))
    number, unit = match.groups()
    if not unit:
        raise Wrong(f"{number} has no unit", f"{number}GiB, {number}MiB or {number}B")
    if unit.lower() not in _BYTES_BY_NAME:
        raise Wrong(f"unknown unit {quoted(unit)}", "KiB, MiB, GiB, TiB (or MB, GB, TB)")

    value = int(Decimal(number) * _BYTES_BY_NAME[unit.lower()])
    if value > LARGEST:
        raise Wrong(f"{quoted(text)} is too large")
    return value


def show_size(value: int) -> str:
    """The shortest exact form: 8589934592 -> `8GiB`."""
    # `KB` is only another spelling of `kB`. Every unit divides zero, which is shown as `0B`.
    units = [unit for unit in _BYTES if unit != "KB" and value and value % _BYTES[unit] == 0]
    return min((f"{value // _BYTES[unit]}{unit}" for unit in units), key=len, default=f"{value}B")


def steps(text: str) -> int:
    """`500`, `500 steps` or `0.5k iterations` -> 500."""
    if "epoch" in text.lower():
        raise Wrong(f"{quoted(text)}: the length of an epoch is not known in advance", "give it in steps: 500 steps")
    # If the text is only a unit, such as `steps`, the error quotes that instead of an empty string.
    count = parse_integer(_STEP_UNIT.sub("", text).strip() or text)
    if count < 1:
        raise Wrong(f"{quoted(text)}: the interval must be at least one step", "1 steps")
    return count


def parse_steps_or_duration(text: str) -> tuple[int | None, float | None]:
    """`500` or `500 steps` -> (500, None); `10m` -> (None, 600.0)."""
    if _STEP_UNIT.search(text) or "epoch" in text.lower() or re.fullmatch(r"[+0-9][0-9_,.'\seE+]*[kK]?", text):
        return steps(text), None
    if (match := _PART.fullmatch(text)) and match[2].lower() not in _SECONDS_BY_NAME:
        raise Wrong(f"unknown unit {quoted(match[2])}", f"steps, {_TIME_UNITS}")

    value = duration_s(text)
    if value <= 0:
        raise Wrong(f"{quoted(text)}: the interval must be greater than zero", "for example 10m")
    return None, value


def checkpoint_interval(text: str) -> tuple[int | None, float | None, int | None]:
    """Like `parse_steps_or_duration`, with a third value: `2 epochs` -> (None, None, 2)."""
    if "epoch" not in text.lower():
        return *parse_steps_or_duration(text), None
    match = re.fullmatch(r"([0-9]{1,12})\s*epochs?", text.lower())
    if not match or int(match[1]) < 1:
        raise Wrong(f"{quoted(text)} is not a positive whole number of epochs", "for example 1 epoch")
    return None, None, int(match[1])


def show_checkpoint_interval(value: tuple[int | None, float | None, int | None]) -> str:
    count, seconds, epochs = value
    if epochs is not None:
        return f"{epochs} epochs"
    return f"{count} steps" if count is not None else show_duration(seconds or 0.0)


def parse_range(text: str, mark: str, parse: Callable[[str], float], what: str) -> tuple[float, float]:
    """`MIN<mark>MAX`, `MIN..MAX`, `MIN-MAX`, `MIN to MAX`, or one value for both."""
    marks = [mark, "..", " to ", "\N{EN DASH}"]
    # In a range of durations, `1-12` is Slurm's DAYS-HOURS. A range of nodes, whose mark is `:`, has no such form.
    if mark == ":" or not re.search("[0-9]-[0-9]", text):
        marks.append("-")

    # The first character is skipped, because a leading dash is a sign.
    low, separator, high = text.partition(next((candidate for candidate in marks if candidate in text[1:]), mark))
    first = parse(low.strip())
    if not separator:
        return first, first
    last = parse(high.strip())
    if first > last:
        raise Wrong(f"{what} is reversed", f"{high.strip()}{mark}{low.strip()}")
    return first, last


def nodes(text: str) -> tuple[int, int]:
    """`4` -> (4, 4); `3:4` -> (3, 4)."""
    low, high = parse_range(text, ":", lambda part: parse_integer(part, at_least=1, at_most=100_000), "MIN:MAX")
    return int(low), int(high)


def show_nodes(value: tuple[int, int]) -> int | str:
    return value[0] if value[0] == value[1] else f"{value[0]}:{value[1]}"
