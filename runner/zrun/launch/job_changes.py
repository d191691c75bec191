"""Says how a job differs from a run's stored one, in the fields that decide what is trained. Pure."""

import shlex
from collections.abc import Mapping, Sequence
from difflib import SequenceMatcher
from typing import Final

from zrun.client.stored import StoredSpec
from zrun.core.strings import credentials
from zrun.core.strings.formatting import truncate
from zrun.core.strings.redact import looks_secret
from zrun.core.strings.scrubber import find_secrets, scrub_words
from zrun.spec.job import JobSpec

_MAX_QUOTE_LENGTH: Final = 300


def list_changes(before: StoredSpec, now: JobSpec) -> list[str]:
    """Return phrases such as "`--lr 0.2` in place of `--lr 0.1`", without credentials."""
    if not before["name"]:  # the run's directory is on another machine
        return []

    changes = _changed_words(scrub_words(tuple(before["run"])), scrub_words(tuple(now.run)))
    changes += _changed_variables(
        credentials.hide_in_variables(before["env"], {}), credentials.hide_in_variables(now.env, {})
    )
    fields = {
        "seed": (before["seed"], now.seed),
        "workdir": (before["workdir"] or now.workdir, now.workdir),
        "checkpoint.dir": (before["checkpoint"]["dir"], now.checkpoint.dir),
    }
    changes += [_describe([f"{name}={old}"], [f"{name}={new}"]) for name, (old, new) in fields.items() if old != new]
    return changes


def _changed_words(before: Sequence[str], now: Sequence[str]) -> list[str]:
    old = _group_options(before)
    new = _group_options(now)
    changes = []
    for tag, old_start, old_end, new_start, new_end in SequenceMatcher(None, old, new, autojunk=False).get_opcodes():
        if tag != "equal":
            removed = [word for group in old[old_start:old_end] for word in group]
            added = [word for group in new[new_start:new_end] for word in group]
            changes.append(_describe(removed, added))
    return changes


def _group_options(words: Sequence[str]) -> list[tuple[str, ...]]:
    """Keep each value with its option, without which the reader could not tell what has changed.

    `train.py --lr 0.1 --shift -1` gives ("train.py",), ("--lr", "0.1") and ("--shift", "-1").
    """
    groups: list[tuple[str, ...]] = []
    for word in words:
        follows_option = bool(groups) and groups[-1][0].startswith("-")
        if follows_option and not word.startswith("--"):
            groups[-1] += (word,)
        else:
            groups.append((word,))
    return groups


def _changed_variables(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    changes = []
    # The symmetric difference has the variables that were added, removed or changed.
    for name in sorted({name for name, _ in before.items() ^ now.items()}):
        removed = [f"{name}={before[name]}"] if name in before else []
        added = [f"{name}={now[name]}"] if name in now else []
        has_credential = any(map(credentials.REFERENCE.search, (*removed, *added)))
        if has_credential or looks_secret(name) or find_secrets((*removed, *added)):
            changes.append(f"another value of {name}")
        else:
            changes.append(_describe(removed, added))
    return changes


def _describe(removed: Sequence[str], added: Sequence[str]) -> str:
    if not removed:
        return f"with {_quote(added)}"
    if not added:
        return f"without {_quote(removed)}"
    return f"{_quote(added)} in place of {_quote(removed)}"


def _quote(words: Sequence[str]) -> str:
    text = truncate(shlex.join(words), _MAX_QUOTE_LENGTH)
    return f"`{text}`" if text.isprintable() else ascii(text)
