"""Selects the settings that a rank gets, as JSON in its environment."""

from collections.abc import Iterable

from zrun.core.batches.bad_samples import batches_among, samples_among
from zrun.core.ipc.settings import RankSettings
from zrun.decisions.hang.collective_timeout import longest_wait_s
from zrun.spec.effects import limited_entries
from zrun.spec.field_types import units
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan


def settings(spec: JobSpec, plan: LaunchPlan, credential_names: Iterable[str] = ()) -> RankSettings:
    """Return the part of the spec and the plan that zrun's code in a rank needs."""
    keep = spec.checkpoint.keep
    checkpoint = spec.checkpoint
    return RankSettings(
        restart_args=list(spec.restart.args),
        max_restarts=spec.restart.max_restarts,
        sync_steps=list(plan.sync_steps or ()),
        seed=spec.seed,
        rng=spec.chosen_rng,
        is_shell_line=spec.is_shell_line,
        has_own_seed=spec.has_own_seed,
        save_every_steps=checkpoint.every_steps,
        save_every_s=checkpoint.every_s,
        save_every_epochs=checkpoint.every_epochs,
        save_every_auto=checkpoint.every_auto,
        save_every_explicit=checkpoint.every_explicit,
        save_at=plan.save_at,
        save_initial=checkpoint.initial,
        resume=plan.resume,
        allow_changed=list(spec.allow_changed),
        keep_last=keep.last,
        keep_explicit=keep.last_explicit,
        keep_every_steps=keep.every_steps,
        keep_every_is_default=keep.has_default_every,
        fresh=plan.fresh,
        rollback_step=plan.rollback_step,
        quarantined=batches_among(plan.quarantined),
        # An explicit `max_quarantined: 0` turns the replacement of samples off, even of quarantined ones.
        bad_samples=[str(sample) for sample in samples_among(plan.quarantined) if not spec.data.forbids_quarantine],
        on_bad_loss=spec.data.on_bad_loss,
        bad_loss_factor=spec.data.bad_loss_factor,
        memory_every=_memory_every(checkpoint.memory_every),
        memory_overlap=checkpoint.memory_overlap,
        committed=plan.committed,
        strict=checkpoint.strict,
        capture_loop=checkpoint.capture_loop,
        transient=list(checkpoint.transient),
        seed_explicit=spec.seed_explicit,
        collective_s=spec.watchdog.collective_s,
        longest_wait_s=longest_wait_s(spec.watchdog),
        observe=spec.observe,
        disable_hooks=list(spec.disable_hooks),
        torchrun_form=spec.torchrun is not None,
        limited_fields=limited_entries(spec),
        secrets=[*spec.secrets, *credential_names],
        has_outside_ranks=plan.has_outside_ranks,
        requested_attempt=plan.requested_attempt,
        late_error=list(plan.late_error or ()),
        fatal_risks=list(plan.fatal_risks),
        fatal_at_restart=list(plan.fatal_at_restart),
    )


def _memory_every(text: str) -> str:
    """Normalize the interval of snapshots to "auto", "off", a number of steps, or seconds followed by "s"."""
    if text in {"auto", "off"}:
        return text
    steps, seconds = units.parse_steps_or_duration(text)
    return str(steps) if steps else f"{seconds}s"
