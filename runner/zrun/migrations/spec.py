"""Converts a stored job: spec.json, and its copies in resume.json, slurm.json and the journal.

A stamped spec has every field, so a new default never reaches a stored run. One without a stamp comes from 0.10.0 or an
earlier release. It lacks the fields that its release did not know, and some that it left out at their defaults.
"""

from collections.abc import Mapping
from typing import Any, Final

from zrun.core.lenient_json import read_json
from zrun.core.release import is_stamped
from zrun.core.run_dir import RunFolder

RETIRED_HOOKS: Final = (
    "fault-copy",
    "lightning.pytorch.trainer.trainer._SignalConnector._sigterm_notifier_fn",
    "lightning.pytorch.trainer.trainer.Trainer.__init__",
    "lightning.pytorch.trainer.trainer.pl.loops.optimization.automatic._AutomaticOptimization._training_step",
)
"""Up to 0.10.0, `disable_hooks` accepted these names, although they turned nothing off any more."""

_DEFAULTS_OF_0_10: Final[dict[str, dict[str, Any]]] = {
    "restart": {"outage_wait_s": 1800.0},
    "data": {"max_quarantined": 10},
}
"""The values with which a job ran if its spec lacks them. Add a field here before you change its default."""


def read_stored_spec(folder: RunFolder | None) -> dict[str, Any]:
    """Return a run's spec.json in today's form; {} if there is none."""
    return upgrade_spec(read_json(folder.spec_json)) if folder else {}


def upgrade_spec(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a stored spec of any release in today's form. Invalid values stay, for `spec_from_dict` to report.

    The result gets no stamp, because it may still lack fields. Converting it again changes nothing.
    """
    if not stored or is_stamped(stored):
        return upgrade_posted_spec(stored)
    return _with_defaults(upgrade_posted_spec(stored), _DEFAULTS_OF_0_10) | {"has_own_seed": False}


def upgrade_posted_spec(fields: dict[str, Any]) -> dict[str, Any]:
    """Like `upgrade_spec`, for a spec that a client sends. The fields that it leaves out get today's defaults."""
    if fields.get("launcher") == "warm":  # up to 0.11.0, this was another word for the default
        fields = fields | {"launcher": "auto"}
    if is_stamped(fields):
        return fields
    spec = dict(fields)
    if "seed" in spec:
        spec.setdefault("seed_explicit", True)  # 0.1.0 had no such flag, and seeded every job
    if spec.get("rng") == "stream":
        spec["rng_explicit"] = True  # it was never a default, so the flag was left out
    if isinstance(data := spec.get("data"), dict) and data.get("max_quarantined") == 0:
        spec["data"] = {"max_explicit": True} | data  # it was not the default
    if isinstance(names := spec.get("disable_hooks"), list):
        spec["disable_hooks"] = [name for name in names if name not in RETIRED_HOOKS]
    if isinstance(torchrun := spec.get("torchrun"), dict):
        spec["torchrun"] = {"is_shell_line": False} | torchrun

    checkpoint = spec.get("checkpoint")
    if isinstance(checkpoint, dict) and isinstance(keep := checkpoint.get("keep"), dict) and "every_steps" in keep:
        # Up to 0.8.0, nothing tells whether the job has asked for its milestones, so they must stay. The next two
        # releases stored the flag only if it was false.
        spec["checkpoint"] = checkpoint | {"keep": {"every_explicit": True} | keep}
    return spec


def _with_defaults(spec: dict[str, Any], defaults: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    blocks = {name: spec.get(name, {}) for name in defaults}
    return spec | {name: defaults[name] | block for name, block in blocks.items() if isinstance(block, dict)}
