"""zrun says when a run's lease may not keep a second launch out."""

import errno
import os
from unittest.mock import Mock

import pytest

from zrun.cli.launcher.lease_watch import LeaseWatch
from zrun.core.host import atomic_files, lease
from zrun.launch import runs
from zrun.launch.start import buckets
from zrun.launch.supervisor import run_lease


@pytest.fixture
def folder(tmp_path):
    return runs.make_folder(tmp_path / "runs", "train")


@pytest.mark.parametrize(
    ("is_network", "has_links", "has_modes", "warns"),
    [(True, True, True, False), (True, False, True, True), (True, True, False, True), (False, False, False, False)],
)
def test_only_a_mount_that_is_no_file_server_gets_a_warning(
    tmp_path, folder, monkeypatch, is_network, has_links, has_modes, warns
):
    (mount := tmp_path / "mount").mkdir()
    monkeypatch.setattr(run_lease, "is_network", lambda path: is_network and path.is_relative_to(mount))
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    if not has_modes:
        monkeypatch.setattr(buckets, "has_fixed_modes", lambda _: True)
    warning = buckets.describe_unsure_lease(folder, str(mount / "llama"))
    assert (bool(warning), str(mount / "llama") in warning) == (warns, warns)
    assert not list(mount.iterdir())


def test_the_viewer_learns_of_failing_renewals(folder):
    watch = LeaseWatch(folder)
    atomic_files.write_json(folder.supervisor_state, {"lease_warning": "cannot be renewed"})
    assert watch.poll(0.0) == ""
    watch.poll(lease.LEASE_S)
    watch._thread.join()
    assert watch.poll(lease.LEASE_S + 1) == "cannot be renewed"
