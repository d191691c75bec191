"""Adapts a job's checkpoint settings to Trainer and Lightning, which write checkpoints of their own.

There, zrun's checkpoints are only a cache. So unless the job says otherwise, zrun writes them rarely and keeps one.
"""

from dataclasses import replace

from zrun.core.ipc.settings import RankSettings


def with_cache_defaults(settings: RankSettings) -> RankSettings:
    """Replace the defaults, which suit a script without checkpoints of its own, by one timed checkpoint."""
    settings = replace(settings, resume="auto", save_initial=False, committed=None)
    if not sets_interval(settings):
        settings = replace(settings, save_every_auto=True, save_every_steps=None, save_every_s=None)
    return settings if sets_retention(settings) else replace(settings, keep_last=1, keep_every_steps=None)


def sets_interval(settings: RankSettings) -> bool:
    """Whether the job sets `checkpoint.every`. A job of an earlier release shows that only by an unusual value."""
    differs = not settings.save_every_auto and settings.save_every_steps != RankSettings().save_every_steps
    return settings.save_every_explicit or differs


def sets_retention(settings: RankSettings) -> bool:
    retention = (settings.keep_last, settings.keep_every_steps)
    usual = RankSettings()
    return settings.keep_explicit or retention != (usual.keep_last, usual.keep_every_steps)
