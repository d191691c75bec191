"""The rules from which a row of differences.py is made.

A rule takes the subject of a fact and its two values, the bare one first. It returns the values without the difference
that it allows, and leaves any other difference in them.
"""

import re
from fnmatch import fnmatchcase


def _count_common_start(first, second):
    differences = (index for index, (one, other) in enumerate(zip(first, second, strict=False)) if one != other)
    return next(differences, min(len(first), len(second)))


def _for_subjects(patterns, allow):
    def rule(subject, bare, zrun):
        applies = any(fnmatchcase(subject, pattern) for pattern in patterns.split("|"))
        return allow(bare, zrun) if applies else (bare, zrun)

    return rule


def when(patterns, is_allowed):
    """The values of these subjects, separated by `|`, may differ if `is_allowed(bare, zrun)`."""
    return _for_subjects(patterns, lambda bare, zrun: (bare, bare) if is_allowed(bare, zrun) else (bare, zrun))


def added(patterns):
    """Only zrun's side has it."""
    return when(patterns, lambda bare, _: bare is None)


def other_value(patterns):
    """Both sides have it."""
    return when(patterns, lambda bare, zrun: bare is not None and zrun is not None)


def becomes(patterns, bare_value, zrun_value):
    return when(patterns, lambda bare, zrun: (bare, zrun) == (bare_value, zrun_value))


def added_text(patterns, expression):
    """zrun's side has these matches besides."""
    return _for_subjects(patterns, lambda bare, zrun: (bare, re.sub(expression, b"", zrun)))


def missing_text(patterns, expression):
    """The bare side has these matches besides."""
    return _for_subjects(patterns, lambda bare, zrun: (re.sub(expression, b"", bare), zrun))


def added_entry(patterns, expression):
    """A list of paths has one more entry, which matches."""

    def is_allowed(bare, zrun):
        kept = [entry for entry in (zrun or "").split(":") if not re.fullmatch(expression, entry)]
        return ":".join(kept) == (bare or "")

    return when(patterns, is_allowed)


def repeated_part(patterns):
    """The output goes back once to an earlier point, and then runs to its end."""

    def is_allowed(bare, zrun):
        rest = zrun[_count_common_start(bare, zrun) :]
        return len(zrun) >= len(bare) and bare.endswith(rest)

    return when(patterns, is_allowed)


def repeated_lines(patterns):
    """At one point, some of the earlier lines come again in their order, as from a script that skips finished work."""

    def is_allowed(bare, zrun):
        expected, got = bare.splitlines(keepends=True), zrun.splitlines(keepends=True)
        point = _count_common_start(expected, got)
        end = point + len(got) - len(expected)
        earlier = iter(expected[:point])
        return end > point and got[end:] == expected[point:] and all(line in earlier for line in got[point:end])

    return when(patterns, is_allowed)
