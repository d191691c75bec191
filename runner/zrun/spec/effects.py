"""Finds the fields that a job sets, but that act only on some kinds of script.

core/field_effects.py has an *entry* for each such field, or for one form of its value. zrun warns about a job's entries
that turn out to have no effect on its script.

For example, the entry of `checkpoint.every: 500 steps` is the field's name, while `2 epochs` has the entry
EVERY_EPOCHS. The kinds of script are those such as a plain loop, a framework and a Session.
"""

from collections.abc import Iterator
from typing import Any

from zrun.core.field_effects import ALWAYS, EFFECTS, EVERY_EPOCHS, RESUME_PATH
from zrun.spec.field_types.block import Block
from zrun.spec.fields import JOB
from zrun.spec.job import JobSpec


def limited_entries(spec: JobSpec) -> list[str]:
    """Return what the job sets that has an effect on only some kinds of script.

    A field counts as set if it differs from its default. An observed job has none, since `observe` overrides them.
    """
    if spec.observe:
        return []
    fields = set_fields(spec)
    if spec.checkpoint.memory_every == "off":  # that is what a script without snapshots gets
        fields.remove("checkpoint.memory_every")
    entries = [_entry_for(path, spec) for path in fields]
    return [entry for entry in entries if EFFECTS.get(entry, ALWAYS) is not ALWAYS]


def set_fields(spec: JobSpec) -> list[str]:
    """Return the dotted names of the fields that differ from their defaults."""
    return list(_set_fields(JOB, spec, ""))


def _entry_for(path: str, spec: JobSpec) -> str:
    if path == "checkpoint.resume" and spec.checkpoint.resume != "never":
        return RESUME_PATH
    if path == "checkpoint.every" and spec.checkpoint.every_epochs:
        return EVERY_EPOCHS
    return path


def _set_fields(block: Block, struct: Any, prefix: str) -> Iterator[str]:
    for field in block.fields:
        value = field.gather(struct)
        if isinstance(field.kind, Block):
            yield from _set_fields(field.kind, value, f"{prefix}{field.name}.")
        elif value != block.default(field):
            yield prefix + field.name
