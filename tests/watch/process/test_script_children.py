"""A script that waits for a command other than its ranks may give them more work afterwards."""

import subprocess
from unittest.mock import Mock

import pytest

from zrun.core import env
from zrun.core.host import procfs
from zrun.core.ipc.events import admission_path, spawned_group_path
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.process.script_children import ScriptChildren


@pytest.mark.parametrize(
    ("pid", "awaits_ranks"), [(200, True), (150, True), (300, False)], ids=["rank", "launcher", "upload"]
)
def test_only_a_wait_for_a_rank_holds_up_the_script(tmp_path, monkeypatch, pid, awaits_ranks):
    monkeypatch.setenv(env.SPOOL_DIR, str(tmp_path))
    monkeypatch.setenv(env.INVITATION, str(tmp_path / "invitation"))
    monkeypatch.setattr(procfs, "children", lambda parent: [200] if parent == 150 else [])
    spawned_group_path(tmp_path).touch()
    admission_path(tmp_path, 200).touch()
    flags = set()
    children = ScriptChildren(Mock(raise_flag=flags.add, lower_flag=flags.discard), bool)

    subprocess.Popen.wait(Mock(pid=pid, _wait=lambda timeout: children.poll_wait(at_boundary=False)))

    assert (Flag.AWAITS_CHILDREN in flags) is awaits_ranks
