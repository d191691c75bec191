"""What a node other than the first keeps of a job: where its coordinator is, and how it ended."""

import socket
from types import SimpleNamespace

import pytest

from zrun.agent.node_command import NodeCommand
from zrun.cli.launcher import first_node, join, joined_agent
from zrun.cli.main import main
from zrun.client import registry
from zrun.client.lookup import read_address, read_token
from zrun.core.errors import Exit, UnreachableError
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.launch.rendezvous import Rendezvous
from zrun.spec.job import JobSpec


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (made := RunFolder(tmp_path / "runs/train-abc123")).root.mkdir(parents=True)
    return made


@pytest.mark.parametrize(
    ("submitted", "place", "kept"), [("at noon", ".", True), ("later", ".", False), ("at noon", "deleted", False)]
)
def test_the_agent_is_kept_only_if_it_can_reach_the_same_journal(folder, monkeypatch, submitted, place, kept):
    monkeypatch.setattr(joined_agent, "_HEALTH_S", 0.0)
    monkeypatch.setattr(first_node.FirstNodeJob, "is_live", lambda _: False)
    old = first_node.FirstNodeJob(folder.job, "http://first:1", "old", folder.root, "at noon")
    new, ended = first_node.FirstNodeJob(folder.job, "http://first:2", "new", folder.root, submitted), []
    agent = SimpleNamespace(poll=iter([None, None, 0]).__next__, send_signal=ended.append)
    display, signals = SimpleNamespace(show_new_lines=bool), SimpleNamespace(wait=lambda _: [])
    old.publish_coordinator(folder)
    command = NodeCommand(folder.root)
    folders = (RunFolder(folder.root / place),)
    joined_agent.JoinedAgent(agent, command, old, folders, lambda: new).follow(display, signals)
    assert command.is_replaced() is not kept
    known = new if kept else old
    assert (read_address(folder), read_token(folder), not ended) == (known.address, known.token, kept)


def test_a_shared_run_directory_is_left_to_the_first_node(folder):
    folder.spec_json.write_text("{}")
    first_node.FirstNodeJob(folder.job, "http://first:1", "token", folder.root, None).publish_coordinator(folder)
    join._note_state(folder, "train", JobState.RUNNING, "joined")
    assert list(folder.root.iterdir()) == [folder.spec_json]


def test_commands_claim_no_more_of_a_finished_job_than_this_node_knows(folder, capsys):
    join._note_state(folder, "train", JobState.PREEMPTED, "node b left with exit code 105")
    registry.register(folder.job, "train", folder.root)
    assert [main([command]) for command in ("status", "ls", "describe")] == [Exit.DONE] * 3
    assert "PREEMPTED  node b left with exit code 105; the first node has the details" in capsys.readouterr().out
    assert main(["incidents"]) != Exit.DONE
    assert "not on this node" in capsys.readouterr().err
    assert main(["rm", "train", "--yes"]) == Exit.DONE
    assert not folder.root.exists()


def wait_for_first_node(port, tmp_path, monkeypatch, timeout_s=600):
    """Try three times, and then learn that the launch was passed over."""
    monkeypatch.setattr(first_node, "_EXPLAIN_S", 0.0)
    monkeypatch.setattr(first_node, "_RETRY_S", 0.0)
    rendezvous = Rendezvous("127.0.0.1", port, "", 1, None, timeout_s, 0)
    observer = SimpleNamespace(is_passed_over=iter([False, False, False, True]).__next__)
    first_node.wait_for_job(JobSpec("train", []), rendezvous, tmp_path, "b", observer)


def test_a_waiting_node_says_once_what_it_tried_and_what_the_answer_was(tmp_path, monkeypatch, capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        wait_for_first_node(port, tmp_path, monkeypatch)
        [line] = capsys.readouterr().err.splitlines()
        assert f"tried 127.0.0.1:{port}, which is this machine itself: " in line
        assert line.endswith("Connection refused")

        with pytest.raises(UnreachableError, match="Connection refused"):
            wait_for_first_node(port, tmp_path, monkeypatch, timeout_s=0)


def test_a_waiting_node_says_that_a_name_does_not_resolve(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(first_node, "resolve", lambda _: [])
    wait_for_first_node(1, tmp_path, monkeypatch)
    assert "does not resolve" in capsys.readouterr().err
