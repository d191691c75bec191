"""The timeouts that real process groups end up with."""

from datetime import timedelta

import pytest
import torch.distributed as dist

from zrun.core.hooks.patches import acquire
from zrun.core.ipc.settings import RankSettings
from zrun.watch.collectives.group_timeouts import GroupTimeouts
from zrun.watch.rank.context import RankContext


@pytest.fixture
def start():
    patches = acquire("group-timeouts")

    def start(timeout=None, **settings):
        timeouts = GroupTimeouts(RankContext(0, 1, 1, RankSettings(**settings)))
        timeouts.install(patches)
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
        return timeouts

    yield start
    patches.remove()
    dist.destroy_process_group()


def test_groups_without_a_timeout_outlast_the_watchdog(start):
    timeouts = start(longest_wait_s=3600.0)
    assert timeouts.of(dist.group.WORLD) == timeouts.of(dist.new_group()) == (3720, 1800)


def test_an_explicit_timeout_is_kept_and_later_groups_outlast_it(start):
    timeouts = start(timedelta(hours=2), longest_wait_s=3600.0)
    assert timeouts.of(dist.group.WORLD) == (7200, 7200)
    assert timeouts.of(dist.new_group()) == (7320, 1800)


@pytest.mark.parametrize(("collective_s", "expected"), [(None, 1800), (90.0, 90)])
def test_torch_enforces_the_timeout_if_zrun_ends_no_hangs(start, collective_s, expected):
    assert start(collective_s=collective_s).of(dist.group.WORLD)[0] == expected


def test_the_creation_of_a_group_begins_with_progress(start, monkeypatch):
    were_initialized = []
    monkeypatch.setattr(RankContext, "report_progress", lambda _: were_initialized.append(dist.is_initialized()))
    start()
    assert were_initialized == [False]


@pytest.mark.disables_hooks
def test_an_error_in_the_hook_leaves_torchs_default(start, capsys):
    timeouts = start(longest_wait_s="not a number")
    assert timeouts.of(dist.new_group()) == (1800, 1800)
    assert capsys.readouterr().err.count("was disabled") == 1
