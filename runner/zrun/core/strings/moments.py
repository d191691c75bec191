"""Masks the timestamp in a name such as `out/20260101-1200`.

Scripts often put the time of their start into a name, which then differs at each start. With the time masked, such
names compare equal. Digits count as a time only if they denote a moment of a given period. So a seed, a step count or
the date of a data set is not mistaken for one.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from functools import partial
from typing import Final

MASK: Final = "<time>"
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_YEAR: Final = r"(?P<year>(20)?\d\d)"
_MONTH: Final = rf"(?P<month>\d\d|{'|'.join(_MONTHS)})"
_DAY: Final = r"(?P<day>\d\d)"
_ORDERS: Final = ((_YEAR, _MONTH, _DAY), (_DAY, _MONTH, _YEAR), (_MONTH, _DAY, _YEAR), (_MONTH, _DAY), (_DAY, _MONTH))
_DATES: Final = tuple("[-_./]?".join(order) for order in _ORDERS)
_CLOCK: Final = r"[-_./T ]{0,2}(?P<hour>\d\d)(?P<mark>[-_.:h]?)(?P<minute>\d\d)((?P=mark)\d\d([-_.]?\d{6})?)?"
"""The time of day after a date, such as `-1200`, `T12:00:59` or `_12-00-59.123456`."""
_UNIX_TIME: Final = r"(?<!\d)(?P<seconds>\d{10})(\.\d+|(\d{3}){0,3})(?!\d)"
"""Seconds such as `1767268800` or `1767268800.25`, or the same in milli-, micro- or nanoseconds."""


def mask_times(text: str, earliest: float, latest: float) -> str:
    """Replace each date with a time of day, and each Unix time, that lies between these two Unix times."""
    text = re.sub(_UNIX_TIME, lambda match: MASK if earliest <= int(match["seconds"]) <= latest else match[0], text)
    return _mask(text, _CLOCK, earliest, latest)


def mask_dates(text: str, earliest: float, latest: float) -> str:
    """Like `mask_times`, but a date alone is enough."""
    return _mask(mask_times(text, earliest, latest), "", earliest, latest)


def _mask(text: str, clock: str, earliest: float, latest: float) -> str:
    """Mask each date of the period that is followed by the pattern `clock`, which may be empty."""
    if sum(map(str.isdigit, text)) < 2:  # even the shortest date, such as `jan01`, has two digits
        return text
    replace = partial(_mask_if_within, earliest=earliest, latest=latest)
    for date in _DATES:
        text = re.sub(rf"(?<!\d){date}{clock}(?!\d)", replace, text, flags=re.IGNORECASE)
    return text


def _mask_if_within(match: re.Match[str], earliest: float, latest: float) -> str:
    """Return MASK if the matched minute or day may overlap the period, and otherwise the matched text."""
    parts = match.groupdict()
    length_s = (timedelta(minutes=1) if "hour" in parts else timedelta(days=1)).total_seconds()
    this_year = datetime.fromtimestamp(latest, timezone.utc).year
    return MASK if any(earliest - length_s < start <= latest for start in _readings(parts, this_year)) else match[0]


def _readings(parts: dict[str, str], this_year: int) -> Iterator[float]:
    """Yield the Unix times that these parts may mean: in local time or UTC, and without a year, in any recent one."""
    name = parts["month"].lower()
    month = _MONTHS.index(name) + 1 if name in _MONTHS else int(name)
    day, hour, minute = (int(parts.get(part, 0)) for part in ("day", "hour", "minute"))
    years = [2000 + int(parts["year"]) % 100] if "year" in parts else range(this_year - 1, this_year + 2)
    for year in years:
        for zone in (None, timezone.utc):
            with suppress(ValueError):  # no such day or hour
                yield datetime(year, month, day, hour, minute, tzinfo=zone).timestamp()
