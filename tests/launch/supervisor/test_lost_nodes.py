"""A job stops waiting for nodes only on Slurm's word, and once its snapshot is written."""

from unittest.mock import MagicMock, Mock

import pytest

from zrun.core.run_dir import RunFolder
from zrun.formats import requeue_hold
from zrun.launch.supervisor import lost_nodes
from zrun.launch.supervisor.slurm_job import SlurmJob

SHRUNK = {"JobState": "RUNNING", "NodeList": "a"}


@pytest.mark.parametrize(
    ("state", "outcome", "facts", "is_writing", "commands"),
    [
        ("RECOVERING", "failed", SHRUNK, False, ["preempt"]),
        ("RECOVERING", "failed", SHRUNK, True, []),
        ("RECOVERING", "failed", SHRUNK | {"NodeList": "a b"}, False, []),
        ("RECOVERING", "failed", SHRUNK | {"JobState": "COMPLETING"}, False, []),
        ("RECOVERING", "failed", {}, False, []),
        ("RECOVERING", None, SHRUNK, False, []),
        ("RUNNING", None, SHRUNK, False, []),
    ],
)
def test_when_a_job_of_two_nodes_is_preempted(tmp_path, monkeypatch, state, outcome, facts, is_writing, commands):
    target = MagicMock()
    client = target.client().__enter__()
    client.status.return_value = {"state": state, "attempts": [{"outcome": outcome}]}
    monkeypatch.setattr(lost_nodes, "Target", lambda *_: target)
    monkeypatch.setattr(lost_nodes, "describe", lambda *_, **__: facts)
    monkeypatch.setattr(lost_nodes, "run", lambda *words, **_: Mock(stdout=words[-1]))
    folder = RunFolder(tmp_path / "toy-000000")
    folder.node("a").mkdir(parents=True)
    if is_writing:
        requeue_hold.renew(folder, "a")

    lost_nodes.LostNodeWatch(folder, SlurmJob("7"), 2, print).look()
    assert [call.args[1] for call in client.send_command.call_args_list] == commands
