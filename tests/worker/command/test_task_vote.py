"""The members of a group reach one decision on whether they become one job."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from torch.distributed import HashStore

from zrun.worker.command.tasks import vote as tasks


def vote(members, size):
    store = HashStore()
    with ThreadPoolExecutor(size) as pool:
        votes = [pool.submit(tasks.Vote(store, rank, size).take_part, task) for rank, task in enumerate(members)]
    (decision,) = {member.result() for member in votes}
    return decision


@pytest.fixture
def members(tmp_path):
    first = tasks.Task("7.0", "0", ["train.py"], "/runs", str(tmp_path), has_token=False, objection="")
    return [replace(first, number=number) for number in "021"]


@pytest.mark.parametrize(
    ("rank", "changes", "expected"),
    [
        (0, {}, tasks.JOIN),
        (0, {"objection": "it has trained"}, "it has trained"),
        (2, {"objection": "it has trained"}, "it has trained"),
        (2, {"number": "0"}, tasks.NOT_TASKS),
        (2, {"step": "7.1"}, "they belong to several steps"),
        (2, {"names": ["serve.py"]}, "their scripts or their names differ"),
        (0, {"own_folder": "/on/another/disk"}, "they share neither /runs nor a ZRUN_TOKEN"),
        (2, {"runs": "/local"}, "they share neither /runs nor a ZRUN_TOKEN"),
        (2, {"runs": "/local", "has_token": True}, tasks.JOIN),
    ],
)
def test_one_member_decides_for_all(members, rank, changes, expected):
    members[rank] = replace(members[rank], **changes)
    assert vote(members, 3) == expected


@pytest.mark.parametrize(
    ("changes", "terms"),
    [
        ({}, ("", "key", 20001)),
        ({"obstacle": "it is below a shell"}, ("it is below a shell", "key", 20001)),
        ({"command_key": "other"}, ("", "", 20001)),
        ({"runs": "/local", "has_token": True}, ("", "", 20001)),
    ],
)
def test_all_members_join_on_the_same_terms(members, changes, terms):
    members = [replace(task, command_key="key", port=20001 + rank) for rank, task in enumerate(members)]
    members[2] = replace(members[2], **changes)
    store = HashStore()
    votes = [tasks.Vote(store, rank, 3) for rank in range(3)]
    with ThreadPoolExecutor(3) as pool:
        assert set(pool.map(tasks.Vote.take_part, votes, members)) == {tasks.JOIN}
    assert {(member.obstacle, member.command_key, member.port) for member in votes} == {terms}


def test_nobody_starts_again_if_a_member_does_not_vote(members, monkeypatch):
    monkeypatch.setattr(tasks, "_FIRST_WAITS_S", 0.2)
    assert "have no zrun" in vote(members, 4)
