"""Finds the fields that a job sets, but that act only on some kinds of script.

Some fields work for a Session or a framework, for example, but do nothing for a plain loop. Once a rank knows the kind
of its script, it warns of those that have no effect.

The table EFFECTS (core/field_effects.py) says on which kinds each field acts. Its keys are called *entries*. Most are
just a field's dotted name, such as "checkpoint.every".
"""

from collections.abc import Iterator
from typing import Any

from zrun.core.field_effects import ALWAYS, EFFECTS, EVERY_EPOCHS, RESUME_PATH
from zrun.spec.field_types.block import Block
from zrun.spec.fields import JOB
from zrun.spec.job import USUAL_MAX_QUARANTINED, JobSpec, Keep


def limited_entries(spec: JobSpec) -> list[str]:
    """Return the entries of the fields that the job sets, and that act on only some kinds of script.

    A job with `observe` has none, because that overrides these fields.
    """
    if spec.observe:
        return []
    fields = set_fields(spec)
    # Turning snapshots off needs no warning, even for a script that could not have any.
    if spec.checkpoint.memory_every == "off":
        fields.remove("checkpoint.memory_every")
    # A resumed run keeps its milestones even if its job file does not ask for them (`keep_milestones`).
    keep = spec.checkpoint.keep
    if keep.every_explicit and keep.every_steps == Keep().every_steps:
        fields.remove("checkpoint.keep.every")
    # A run that an earlier release has begun keeps that release's default (`keep_data_limit`).
    if not spec.data.max_explicit and spec.data.max_quarantined == USUAL_MAX_QUARANTINED:
        fields.remove("data.max_quarantined")
    entries = [_entry_for(path, spec) for path in fields]
    return [entry for entry in entries if EFFECTS.get(entry, ALWAYS) is not ALWAYS]


def set_fields(spec: JobSpec) -> list[str]:
    """Return the dotted names of the fields that differ from their defaults."""
    return list(_set_fields(JOB, spec, ""))


def _entry_for(path: str, spec: JobSpec) -> str:
    """Return the entry of a field that is set. Two fields have a separate entry for one form of their value."""
    # `resume` is "auto", "never" or a path. Since it is set, it is not the default, "auto".
    if path == "checkpoint.resume" and spec.checkpoint.resume != "never":
        return RESUME_PATH
    if path == "checkpoint.every" and spec.checkpoint.every_epochs:
        return EVERY_EPOCHS
    return path


def _set_fields(block: Block, struct: Any, prefix: str) -> Iterator[str]:
    """Yield the set fields of one section of the job, such as `checkpoint`, and of the sections in it.

    `block` is the section's schema, and `struct` has its values.
    """
    for field in block.fields:
        value = field.read_from_struct(struct)
        if isinstance(field.kind, Block):
            yield from _set_fields(field.kind, value, f"{prefix}{field.name}.")
        elif value != block.default(field):
            yield prefix + field.name
