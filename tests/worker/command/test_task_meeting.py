"""The tasks of a command with an unfinished joined run agree to resume it before their scripts start."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from zrun.core.ipc.command_folder import CommandContext
from zrun.worker.command.tasks import resuming


@pytest.fixture(autouse=True)
def on_loopback(monkeypatch):
    monkeypatch.setattr(resuming.socket, "gethostname", lambda: "127.0.0.1")


def meet(folder, numbers, wait_s):
    with ThreadPoolExecutor(len(numbers)) as pool:
        return set(pool.map(lambda number: resuming.Meeting(folder, "7-1-0", wait_s).attend(number, 3), numbers))


def test_all_tasks_learn_one_endpoint(tmp_path):
    ((host, _port),) = meet(tmp_path, [2, 1, 0], 60)
    assert host == "127.0.0.1"


@pytest.mark.parametrize(("punctual", "late"), [([0, 1], 2), ([1, 2], 0)])
def test_none_joins_if_one_comes_too_late(tmp_path, punctual, late):
    assert meet(tmp_path, punctual, 0.3) == {None}
    assert meet(tmp_path, [late], 3600) == {None}


@pytest.mark.parametrize(
    ("state", "options", "arguments", "is_found"),
    [
        ("PREEMPTED", {}, ["train.py"], True),
        ("RUNNING", {}, ["train.py"], True),
        ("PREEMPTED", {}, ["train.py", "--evaluate"], False),
        ("SUCCEEDED", {}, ["train.py"], False),
        ("FAILED", {}, ["train.py"], False),
        ("FAILED", {"resume": ""}, ["train.py"], True),
    ],
)
def test_only_the_same_command_meets_for_a_run_that_it_may_resume(tmp_path, state, options, arguments, is_found):
    context = CommandContext(["bash", "all.sh"], "all", "/project", str(tmp_path), "python", options=options)
    run = tmp_path / "all-train-123456"
    (run / "tasks").mkdir(0o700, parents=True)
    (run / "tasks" / resuming.command_key(context, ["train.py"], "/project")).touch()
    (run / "verdict.json").write_text(json.dumps({"state": state}))
    found = resuming.find_run(context, resuming.command_key(context, arguments, "/project"))
    assert (found is not None) == is_found
