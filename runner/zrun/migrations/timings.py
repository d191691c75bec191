"""Recognizes the job for which an earlier release has stored its learned timings, in learned.json.

That file has only a hash of the job's fields. So it cannot be converted, and today's fields are put into its form.
"""

from typing import Any

from zrun.core.release import is_stamped


def fields_as_hashed(fields: dict[str, Any], learned: dict[str, Any]) -> dict[str, Any]:
    """Return the spec's `fields` as the writer of `learned` would have hashed them."""
    if is_stamped(learned):
        return fields

    # Up to 0.10.0, a serialized spec lacked these fields at these values.
    old = _without(fields, active_python=None)
    if not (fields["rng_explicit"] and fields["rng"] == "derived"):
        del old["rng_explicit"]
    old["slurm"] = _without(fields["slurm"], time_s=None, options=[])
    old["checkpoint"] = fields["checkpoint"] | {"keep": _without(fields["checkpoint"]["keep"], every_explicit=True)}
    old["data"] = {name: value for name, value in fields["data"].items() if name != "max_explicit"}
    return old


def _without(block: dict[str, Any], **omitted: Any) -> dict[str, Any]:
    return {name: value for name, value in block.items() if name not in omitted or value != omitted[name]}
