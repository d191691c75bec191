"""Output, `--json`, exit codes and lazy imports of the smaller commands."""

import errno
import fcntl
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zrun.cli.commands.table import COMMANDS, GROUPS
from zrun.cli.main import main
from zrun.cli.output.tunnel import tunnel_advice
from zrun.client import disk_use, registry
from zrun.client.http import Client
from zrun.core.auth.tokens import Grant, Scope, read
from zrun.core.errors import Exit
from zrun.core.run_dir import RunFolder

MakeRun = Callable[..., RunFolder]
Captured = pytest.CaptureFixture[str]
HEAVY = {"pydantic", "ruamel", "msgspec", "structlog", "tenacity", "torch", "fastapi", "numpy", "sqlalchemy"}


@pytest.mark.parametrize(
    "arguments", [["status", "--json"], ["ls"], ["wait", "--timeout", "1ms"], ["logs"], ["--help"]]
)
def test_light_commands_import_nothing_heavy(make_run: MakeRun, coordinator: Any, arguments: list[str]) -> None:
    coordinator(make_run("gpt2-0000aa", state="RUNNING"))
    program = (
        "import sys\nfrom zrun.cli.main import main\ncode = main(sys.argv[1:])\n"
        f"print(sorted({HEAVY!r} & {{name.partition('.')[0] for name in sys.modules}}), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=True)
    assert done.stderr.splitlines()[-1] == "[]", done.stderr


def test_every_command_is_in_the_help_and_has_help(capsys: Captured) -> None:
    assert main(["--help"]) == 0
    shown = capsys.readouterr().out
    assert "zrun launch --observe " in shown
    promised = (
        "run launch status ls logs stop save debug resume restart describe events top wait stacks incidents ckpt batches plan "
        "drill check init schema render doctor dashboard coordinator agent token completion rm clean bundle metrics profile "
        "drain"
    )
    assert set(promised.split()) == set(COMMANDS)
    for name in COMMANDS:
        assert f"  {name} " in shown
        assert main([name, "--help"]) == 0


def test_no_such_command_option_or_job(capsys: Captured) -> None:
    assert main(["lunch"]) == 2
    assert main(["status", "--no-such"]) == 2
    assert main(["status", "nobody"]) == Exit.NOT_FOUND
    assert "Traceback" not in capsys.readouterr().err


def test_a_coordinator_that_is_not_there_is_3_and_a_wrong_token_4(
    make_run: MakeRun, coordinator: Any, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    assert main(["status", "--coordinator", "http://127.0.0.1:9"]) == Exit.UNREACHABLE
    assert "127.0.0.1:9" in capsys.readouterr().err
    fake = coordinator(make_run("gpt2-0000aa"))
    monkeypatch.setenv("ZRUN_COORDINATOR", fake.address)
    monkeypatch.setenv("ZRUN_TOKEN", "wrong")
    assert main(["status"]) == Exit.NOT_ALLOWED
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    assert main(["status", "gpt2"]) == 0
    assert main(["status", "--coordinator", "ftp://x"]) == 2


@pytest.mark.parametrize("address", ["http://x:abc", "http://[::", "http://x:99999", "http://x\x01y", "x:7777", ","])
def test_an_invalid_coordinator_address_is_a_usage_error(
    address: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    assert main(["status", "--coordinator", address, "x"]) == Exit.WRONG_USE
    monkeypatch.setenv("ZRUN_COORDINATOR", address)
    assert main(["ls"]) == Exit.WRONG_USE
    output = capsys.readouterr().err
    assert output.count("invalid coordinator address") == 2
    assert "Traceback" not in output


def test_status_shows_state_reason_ranks_attempts_and_incidents(
    make_run: MakeRun, coordinator: Any, capsys: Captured
) -> None:
    rank = {"rank": 0, "pid": 7, "phase": "step", "step": 5, "batch": "e0-s000005-00000000", "age_s": 0.02}
    coordinator(
        make_run("gpt2-0000aa"),
        nodes=[{"node": "a", "state": "ok", "ranks": [rank]}],
        metrics={"loss": 1.25},
        attempts=[{"attempt": 1, "outcome": None, "first_step": 1, "last_step": 5, "resumed_from": None}],
        incidents=[{"id": 1, "class": "hang", "rank": 0, "node": "a"}],
        restarts={"used": 1, "left": {"crash": 4, "poison": 3}, "spent": {"crash": 1}},
        checkpoints=[{"step": 4, "tier": "disk", "state": "complete"}],
    )
    assert main(["status"]) == 0
    shown = capsys.readouterr().out
    for text in (
        "gpt2-0000aa  RUNNING  2 ranks",
        "step 5/10",
        "loss 1.25",
        "e0-s000005-00000000",
        "attempt 1: running",
        "incident 1: hang of rank 0 on node a",
        "newest checkpoint: step 4",
        "attempt 1, 1 restart\n",
        "restarts left: 4 after a crash (progress renews them)\n",
    ):
        assert text in shown
    assert main(["status", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["live"] is True


def test_status_tells_restarts_from_resumes_and_omits_unused_budgets(make_run, capsys):
    causes = (None, "incident 1: crash", "asked for")
    attempts = [{"attempt": number, "began_because": cause} for number, cause in enumerate(causes, 1)]
    restarts = {"used": 2, "left": {"crash": 5}, "spent": {}}
    make_run("gpt2-0000aa", state="STOPPED", attempt=3, attempts=attempts, restarts=restarts, goodput=0.5)
    assert main(["status"]) == 0
    shown = capsys.readouterr().out
    assert "  attempt 3, 1 restart, 1 resume, 50% of the time in training\n" in shown
    assert "left" not in shown


def test_an_interrupted_run_that_was_only_observed_is_not_offered_a_resume(make_run, capsys):
    make_run("gpt2-0000aa", state="RUNNING", spec={"torchrun": {"port": 0}, "observe": True})
    assert main(["status"]) == 0
    assert "next: continue it as you would without zrun" in capsys.readouterr().out


def test_a_job_without_processes_is_shown_as_interrupted_with_the_way_to_continue(make_run, capsys):
    def shown(*words):
        assert main(list(words)) == 0
        return capsys.readouterr().out

    past = {"attempts": [{"attempt": 1}], "nodes": [{"ranks": [{"pid": 4711}]}], "step": 5, "steps_per_s": 2.0}
    folder = make_run("gpt2-0000aa", state="RUNNING", spec={"torchrun": {"port": 0}}, **past)
    text = shown("status")
    assert text.startswith("gpt2-0000aa  INTERRUPTED  no coordinator is alive")
    assert text.endswith("attempt 1: interrupted, no step\n  next: run the same command to resume\n")
    assert ("4711" in text, "steps/s" in text) == (False, False)
    assert " INTERRUPTED " in shown("ls", "--state", "interrupted")
    assert shown("ls", "--state", "running") == ""
    for found in (json.loads(shown("status", "--json")), *json.loads(shown("ls", "--json"))):
        assert (found["state"], found["live"], found["condition"]) == ("RUNNING", False, "INTERRUPTED")
    with folder.supervisor_lock.open("w") as lock:  # as seen from a login node
        fcntl.flock(lock, fcntl.LOCK_EX)
        text = shown("status")
    assert (" UNKNOWN " in text, "interrupted" in text, "next:" in text) == (True, False, False)


def test_the_newest_checkpoint_is_one_that_a_restart_could_use(make_run, coordinator, tmp_path, capsys):
    def newest(state="STOPPED", own=None, **more):
        listed = [{"step": step, "tier": "disk", "name": f"step-{step}"} for step in (10, 20)]
        own = own and {"step": int(own[-2:]), "tier": "script", "path": str(tmp_path / own)}
        folder.verdict_file.write_text(
            json.dumps({"state": state, "checkpoints": listed, "script_checkpoint": own} | more)
        )
        assert main(["status"]) == 0
        return capsys.readouterr().out.splitlines()[-1].removeprefix("  newest checkpoint: ")

    folder = make_run("gpt2-0000aa")
    for path in (folder.checkpoints / "step-10", tmp_path / "checkpoint-15"):
        path.mkdir(parents=True)
    assert newest() == newest(own="checkpoint-30") == "step 10 (on disk)"
    assert newest(own="checkpoint-15") == f"step 15 (the script's own {tmp_path}/checkpoint-15)"
    assert newest(own="another/machine/checkpoint-30").startswith("step 30 ")
    held = {"snapshots": 1, "staging": 0, "standbys": 0, "mirrors": 0, "given_up": {}}
    coordinator(folder, state="STARTING", nodes=[{"held_memory": held}], checkpoints=[{"step": 10, "name": "step-10"}])
    assert newest("STARTING") == "step 10 (on disk); a snapshot in memory may be newer"


def test_status_during_a_restart_does_not_contradict_itself(make_run, coordinator, capsys):
    attempts = [{"attempt": 1, "outcome": "fault"}, {"attempt": 2, "watched": True}]
    nodes = [{"held_memory": {"snapshots": 1}}]
    coordinator(make_run("gpt2-0000aa"), state="STARTING", attempt=2, attempts=attempts, nodes=nodes)
    assert main(["status"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "  attempt 2: starting, no step",
        "  no checkpoint on disk; the ranks will look for a snapshot in memory",
    ]


@pytest.mark.parametrize(("ranks", "note"), [(1, ""), (2, " (from rank 1)")])
def test_status_has_the_loss_under_any_name_and_says_whose_it_is(make_run, capsys, ranks, note):
    loss = {"name": "train_loss", "step": 9, "value": 1.25, "rank": ranks - 1}
    nodes = [{"ranks": [{"rank": rank} for rank in range(ranks)]}]
    make_run("gpt2-0000aa", state="FAILED", step=9, loss=loss, nodes=nodes)
    main(["status"])
    assert f"  step 9  train_loss 1.25{note}\n" in capsys.readouterr().out


def test_status_of_an_ended_job_has_its_last_loss_and_no_time_that_runs_on(make_run, capsys):
    loss = {"name": "loss", "step": 9, "value": 1.25}
    make_run("gpt2-0000aa", state="FAILED", step=9, loss=loss, nodes=[{"ranks": [{"age_s": 1.8}]}])
    assert main(["status"]) == 0
    shown = capsys.readouterr().out
    assert "  step 9  loss 1.25\n" in shown
    assert "1.8s before the end" in shown


def test_the_id_of_an_ended_tool_leads_to_its_last_launch(make_run, capsys):
    for job in ("tool-sft-0000aa", "tool-sft-0000bb"):
        registry.register(job, "tool-sft", make_run(job, state="SUCCEEDED").root, host="tool-0000cc")
    make_run("gpt2-0000dd", state="FAILED")
    assert main(["status", "tool-0000cc"]) == 0
    assert capsys.readouterr().out.startswith("tool-sft-0000bb  SUCCEEDED")
    # The launch's success is not that of the tool.
    for words in (["wait"], ["status", "--json"]):
        assert main([*words, "tool-0000cc"]) == 102
        assert "its last launch is tool-sft-0000bb" in "".join(capsys.readouterr())
    make_run("tool-0000cc", state="FAILED")  # it has trained in its own process too
    assert main(["status", "tool-0000cc"]) == 0
    assert capsys.readouterr().out.startswith("tool-0000cc  FAILED")


def test_ls_omits_the_folder_of_a_program_unless_it_tells_runs_apart(make_run, capsys):
    installed = "/home/me/.venv/lib/python3.11/site-packages/tool/scripts/sft.py"
    make_run("sft-0000aa", state="SUCCEEDED", spec={"run": [installed, "--data", "/data/chat"]})
    make_run("train-0000aa", state="SUCCEEDED", spec={"run": ["/old/train.py"]})
    make_run("train-0000bb", state="SUCCEEDED", spec={"run": ["/new/train.py"]})
    assert main(["ls"]) == 0
    arguments = [line.rstrip().rpartition("  ")[2] for line in capsys.readouterr().out.splitlines()[1:]]
    assert arguments == ["/new/train.py", "/old/train.py", "…/sft.py --data /data/chat"]


def test_ls_tells_runs_apart_and_shows_the_first_start_the_loss_and_the_disk_use(make_run, capsys):
    common = ["train.py", "--model", "some/long-name-of-a-model" * 3, "--hub_token", "a-private-value"]
    loss = {"name": "loss", "step": 9, "value": 1.23456}
    old = make_run(
        "gpt2-0000aa", state="FAILED", spec={"run": [*common, "--lr", "0.1"]}, attempts=[{"at": "2020-06-15T12:00:00Z"}]
    )
    make_run("gpt2-0000bb", state="STOPPED", spec={"run": [*common, "--lr", "0.2"]}, loss=loss)
    (old.root / "weights").write_bytes(os.urandom(3 << 20))
    os.link(old.root / "weights", old.root / "the-same-weights")
    assert main(["ls"]) == 0
    _, second, first = capsys.readouterr().out.splitlines()
    assert re.search(r"1\.235 .* KiB +… --lr 0\.2 ", second)
    assert re.search(r"2020-06-1\d .* 3\.0 MiB +… --lr 0\.1 ", first)
    assert main(["ls", "--json"]) == 0
    row = json.loads(capsys.readouterr().out)[1]
    assert row["command"].endswith("--hub_token '[secret]' --lr 0.1")
    assert (row["submitted"], row["disk_exact"]) == ("2020-06-15T12:00:00Z", True)


@pytest.mark.parametrize("swept", ["lr=", "+optim/lr=", "--config=configs/" + "a-long-folder/" * 5])
def test_ls_shows_the_swept_value_behind_other_differing_arguments(make_run, capsys, swept):
    make_run("train-0000aa", state="SUCCEEDED", spec={"run": ["train.py"]})
    for number, (steps, value) in enumerate(itertools.product((100, 200, 300), ("0.01", "0.003"))):
        fixed = [f"{name}={steps}" for name in ("max_steps", "eval_every", "save_every", "warmup_steps")]
        make_run(f"train-0000b{number}", state="SUCCEEDED", spec={"run": ["train.py", *fixed, swept + value]})
    assert main(["ls"]) == 0
    shown = capsys.readouterr().out
    assert (shown.count(f"{swept}0.01 "), shown.count(f"{swept}0.003 ")) == (3, 3)


@pytest.mark.parametrize(
    ("command", "forbidden"),
    [("logs", ""), ("logs", "logs/attempt-1"), ("logs", "logs/attempt-1/rank-0.jsonl"), ("events", "")],
)
def test_logs_and_events_fail_if_they_cannot_read_the_run(make_run, capsys, monkeypatch, command, forbidden):
    folder = make_run("gpt2-0000aa", state="FAILED")
    assert main([command]) == 0  # nothing was written yet
    folder.attempt_logs(1).mkdir(parents=True)
    folder.rank_log(1, 0).touch()
    real_open = os.open

    def refuse(path, *arguments, **options):
        if Path(path).is_relative_to(folder.root / forbidden):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)
    assert main([command]) == Exit.OWN_FAILURE
    assert "Permission denied" in capsys.readouterr().err


@pytest.mark.parametrize(("owner", "is_branch"), [("gpt2-0000aa", True), ("low-0000bb", False)])
def test_status_names_the_parent_of_a_branch(make_run, capsys, owner, is_branch):
    path = f"/runs/{owner}/checkpoints/step-004000"
    make_run("low-0000bb", state="STOPPED", parent_checkpoint=path)
    assert main(["status"]) == 0
    assert (f"branched from {path}" in capsys.readouterr().out) == is_branch


def test_ls_stops_measuring_when_its_time_is_up(make_run, capsys, monkeypatch):
    folder = make_run("gpt2-0000aa", state="FAILED")
    for number in range(100):
        (folder.root / f"file-{number}").write_text("x")
    clock = itertools.count(step=disk_use.BUDGET_S / 10)
    monkeypatch.setattr(disk_use, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    assert main(["ls"]) == 0
    assert " ≥" in capsys.readouterr().out
    assert next(clock) < 2 * disk_use.BUDGET_S


@pytest.mark.parametrize(
    ("variables", "address", "command"),
    [
        ({}, "http://127.0.0.1:81", None),
        ({"SSH_CONNECTION": "x"}, "https://far:81", None),
        ({"SSH_CONNECTION": "x"}, "http://127.0.0.1:81", "ssh -L 81:127.0.0.1:81 n7"),
        ({"SLURM_SUBMIT_HOST": "login"}, "http://127.0.0.1:81", "ssh -L 81:127.0.0.1:81 -J login n7"),
        ({"SLURM_SUBMIT_HOST": "login"}, "http://n7:81", "ssh -L 81:n7:81 login, and use 127.0.0.1 in the address"),
    ],
)
def test_the_tunnel_to_a_dashboard(monkeypatch, variables, address, command):
    monkeypatch.setattr("socket.gethostname", lambda: "n7")
    for name in ("SSH_CONNECTION", "SLURM_SUBMIT_HOST"):
        monkeypatch.setenv(name, variables.get(name, ""))
    assert [line.partition(": ")[2] for line in tunnel_advice(address)] == ([command] if command else [])


def test_ls_shows_all_runs_and_filters_by_state(make_run: MakeRun, capsys: Captured) -> None:
    make_run("gpt2-0000aa", state="FAILED")
    make_run("gpt2-0000bb", state="SUCCEEDED")
    assert main(["ls", "--json"]) == 0
    assert [row["job"] for row in json.loads(capsys.readouterr().out)] == ["gpt2-0000bb", "gpt2-0000aa"]
    assert main(["ps", "-s", "failed"]) == 0
    shown = capsys.readouterr().out
    assert "gpt2-0000aa" in shown
    assert "gpt2-0000bb" not in shown


@pytest.mark.parametrize(
    "arguments", [["ls", "--state", "foo"], ["ls", "-s", "failed,"], ["logs", "--rank", "5-1"], ["logs", "--rank", "x"]]
)
def test_a_filter_that_matches_no_possible_value_is_a_usage_error(make_run: MakeRun, arguments: list[str]) -> None:
    make_run("gpt2-0000aa", state="FAILED")
    assert main(arguments) == Exit.WRONG_USE


def test_ls_shows_labels_and_filters_by_them(
    make_run: MakeRun, coordinator: Any, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    def listed(*more: str) -> list[tuple[str, Any]]:
        assert main(["ls", "--json", *more]) == 0
        return [(row["job"], row["labels"]) for row in json.loads(capsys.readouterr().out)]

    labels = {"team": "vision", "size": "small"}
    make_run("gpt2-0000aa", state="FAILED", spec={"labels": labels})
    folder = make_run("gpt2-0000bb", state="FAILED")
    assert listed() == [("gpt2-0000bb", {}), ("gpt2-0000aa", labels)]
    assert listed("--label", "team=vision", "--label", "size=small") == [("gpt2-0000aa", labels)]
    assert listed("--label", "team=text") == []
    assert main(["ls", "--label", "team"]) == 2
    fake = coordinator(folder, labels={"team": "text"}, run_dir="/no/such")
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    assert listed("--coordinator", fake.address, "--label", "team=text") == [("gpt2-0000bb", {"team": "text"})]


def test_ls_shows_start_times_and_liveness_of_remote_jobs(
    make_run: MakeRun, coordinator: Any, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    fake = coordinator(make_run("gpt2-0000aa"), submitted="2026-01-31T12:00:00.250Z")
    monkeypatch.setenv("ZRUN_TOKEN", "secret")

    def listed(*more: str) -> list[tuple[str, bool]]:
        assert main(["ls", "--json", "--coordinator", fake.address, *more]) == 0
        return [(row["started"], row["live"]) for row in json.loads(capsys.readouterr().out)]

    assert listed() == [("2026-01-31T12:00:00Z", True)]
    assert listed("--since", "1s") == []
    fake.status["state"] = "FAILED"
    assert listed("--since", "99999d") == [("2026-01-31T12:00:00Z", False)]


@pytest.mark.parametrize(
    ("state", "more", "code"),
    [
        ("SUCCEEDED", {}, 0),
        ("FAILED", {}, 100),
        ("STOPPED", {}, 103),
        ("STOPPED", {"exit_code": 104}, 104),
        ("PREEMPTED", {}, 105),
    ],
)
def test_wait_ends_with_the_code_of_the_state(make_run: MakeRun, state: str, more: dict[str, int], code: int) -> None:
    make_run("gpt2-0000aa", state=state, **more)
    assert main(["wait", "gpt2"]) == code


def test_wait_reports_the_timeout_of_a_job_with_a_remote_folder(
    make_run: MakeRun, coordinator: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = coordinator(make_run("gpt2-0000aa"), state="STOPPED", run_dir="/no/such", timed_out=True)
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    assert main(["wait", "--coordinator", fake.address]) == Exit.TIMED_OUT
    fake.status = {**fake.status, "timed_out": False, "exit_code": 104}
    assert main(["wait", "--coordinator", fake.address]) == Exit.TIMED_OUT


def test_wait_ends_with_101_when_its_time_is_over(make_run: MakeRun, coordinator: Any) -> None:
    coordinator(make_run("gpt2-0000aa"))
    assert main(["wait", "--timeout", "300ms"]) == Exit.NOT_FINISHED
    assert main(["wait", "--timeout", "soon"]) == 2


def test_stop_and_restart_tell_the_coordinator_of_a_live_job_only(
    make_run: MakeRun, coordinator: Any, capsys: Captured
) -> None:
    make_run("old-0000aa", state="FAILED")
    assert main(["stop", "old"]) == 0
    assert "already FAILED" in capsys.readouterr().err
    assert main(["restart", "old"]) == 2
    assert "zrun resume old-0000aa" in capsys.readouterr().err
    make_run("dead-0000aa", state="RUNNING")
    assert main(["stop", "dead"]) == Exit.UNREACHABLE
    fake = coordinator(make_run("gpt2-0000aa"))
    assert main(["stop"]) == 0
    assert main(["cancel", "--now"]) == 0
    assert main(["restart"]) == 0
    assert fake.told == [("stop", {"now": False}), ("stop", {"now": True}), ("restart", {})]


@pytest.mark.parametrize(("can_save", "ending"), [(True, " after a save"), (False, ", without a save by zrun")])
def test_stop_promises_a_save_only_if_zrun_makes_one(make_run, coordinator, capsys, can_save, ending):
    coordinator(make_run("gpt2-0000aa"), nodes=[{"node": "a", "ranks": [{"rank": 0, "can_save": can_save}]}])
    assert main(["stop"]) == 0
    assert capsys.readouterr().err == f"zrun: stopping gpt2-0000aa{ending}\n"


def test_stacks_are_asked_for_and_waited_for(make_run: MakeRun, coordinator: Any, capsys: Captured) -> None:
    ranks = [{"rank": 0}, {"rank": 1}]
    fake = coordinator(make_run("gpt2-0000aa"), nodes=[{"node": "a", "ranks": ranks}])
    fake.answers["POST stacks"] = {"taken": "20260101-000000-001"}
    old = {"taken": "20260101-000000-000", "ranks": {"0": "old"}, "groups": [{"ranks": [0], "stack": "old"}]}
    new = {"taken": "20260101-000000-001", "ranks": {"0": "f", "1": "f"}, "groups": [{"ranks": [0, 1], "stack": "f"}]}
    path = "/api/jobs/gpt2-0000aa/stacks"
    fake.answers[path] = old
    fake.on_told = lambda _: fake.answers.update({path: new})
    assert main(["stacks", "--rank", "1"]) == 0
    assert capsys.readouterr().out == "rank 1:\n    f\n\n"


def test_incidents_show_the_cause_and_one_with_its_evidence(make_run: MakeRun, capsys: Captured) -> None:
    one = {
        "id": 1,
        "class": "crash",
        "rank": 1,
        "node": "a",
        "signal": "SIGKILL",
        "because": ["nobody else failed"],
        "detected_s": 0.02,
        "steps_lost": 3,
    }
    folder = make_run("gpt2-0000aa", state="FAILED", incidents=[one])
    folder.incident(1).mkdir(parents=True)
    (folder.incident(1) / "roll-call.txt").write_text("1 of 2 ranks there\n")
    assert main(["incidents"]) == 0
    assert "crash of rank 1 on node a: killed by SIGKILL  (detected in 0.0s, 3 steps lost)" in capsys.readouterr().out
    assert main(["incidents", "1"]) == 0
    shown = capsys.readouterr().out
    assert "nobody else failed" in shown
    assert "1 of 2 ranks there" in shown
    assert main(["incidents", "gpt2", "7"]) == Exit.NOT_FOUND


def test_events_come_in_order_with_their_causes(make_run: MakeRun, capsys: Captured) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    folder.events.write_text(
        '{"ts": "t1", "n": 2, "event": "Submitted"}\n{"ts": "t1", "because": 2, "decision": "state"}\n'
    )
    assert main(["events", "--all"]) == 0
    assert capsys.readouterr().out == "t1  #2  Submitted\nt1  because #2  state\n"
    assert main(["events", "--json", "--tail", "1"]) == 0
    assert json.loads(capsys.readouterr().out)["because"] == 2


def test_events_are_followed_without_a_local_folder(
    make_run: MakeRun, coordinator: Any, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    fake = coordinator(make_run("gpt2-0000aa"))
    shutil.rmtree(fake.folder.root)
    records = [{"n": 1}, {"n": 2}, {"because": 2, "decision": "state"}, {"n": 3}]
    lengths = itertools.count(2)

    def read_growing_log(*_: Any, tail: int, after: int = 0) -> dict[str, Any]:
        written = records[: next(lengths)]
        if written == records:
            fake.status["state"] = "SUCCEEDED"
        return {"events": [record for record in written if record.get("n", record.get("because")) > after][-tail:]}

    monkeypatch.setattr(Client, "read", read_growing_log)
    monkeypatch.setenv("ZRUN_TOKEN", "secret")
    assert main(["events", "gpt2-0000aa", "--follow", "--json", "--tail", "1", "--coordinator", fake.address]) == 0
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == records[1:]


def test_describe_shows_the_resolved_settings(make_run: MakeRun, capsys: Captured) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    folder.job_yaml.write_text("name: gpt2\n")
    assert main(["describe"]) == 0
    shown = capsys.readouterr().out
    assert "name: gpt2" in shown
    assert main(["describe", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["dir"] == str(folder.root)


def test_init_writes_a_file_that_check_accepts_and_never_overwrites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    folder = tmp_path / "My Project!"
    folder.mkdir()
    monkeypatch.chdir(folder)
    (folder / "train.py").touch()
    assert main(["init"]) == 0
    assert main(["check"]) == 0
    assert "my-project: train.py" in capsys.readouterr().out
    before = Path("job.yaml").read_text()
    assert main(["init"]) == 2
    assert Path("job.yaml").read_text() == before
    assert main(["check", "--set", "launcher=fast"]) == 2
    assert main(["init", "nowhere/other.yaml"]) == 2
    assert "nowhere/other.yaml cannot be written: No such file or directory" in capsys.readouterr().err


def test_check_warns_of_what_launch_would_warn_of(tmp_path: Path, capsys: Captured) -> None:
    (tmp_path / "train.py").touch()
    file = tmp_path / "job.yaml"
    file.write_text("name: a\nrun: train.py\nmax_duration: 1m\nwatchdog: {step: 5m}\nenv: {PATH: '$PATH:/opt'}\n")
    assert main(["check", str(file)]) == 0
    output = capsys.readouterr().err
    assert "warning: watchdog.step (300 s) is never reached" in output
    assert "warning: $PATH in env.PATH is not expanded" in output


def test_job_file_errors_have_json_output(tmp_path: Path, capsys: Captured) -> None:
    (tmp_path / "train.py").touch()
    file = tmp_path / "bad.yaml"
    file.write_text("name: gpt2\nrun: train.py\nnum_nodes: 2\nseed: x\n")
    assert main(["check", str(file), "--json"]) == Exit.WRONG_USE
    output = capsys.readouterr()
    told = json.loads(output.out)
    assert [problem.partition(": ")[0] for problem in told["problems"]] == [f"{file}:3:1", f"{file}:4:7"]
    assert told["error"] in output.err
    assert main(["check", str(tmp_path / "none"), "--json"]) == Exit.WRONG_USE
    assert "no such file" in json.loads(capsys.readouterr().out)["error"]


def test_schema_token_and_completion(make_run: MakeRun, tmp_path: Path, capsys: Captured) -> None:
    assert main(["schema"]) == 0
    assert "properties" in json.loads(capsys.readouterr().out)
    make_run("gpt2-0000aa")
    assert main(["token", "gpt2"]) == 0
    assert capsys.readouterr().out == "secret\n"
    assert main(["token", "--dir", str(tmp_path / "home")]) == 0
    first = capsys.readouterr().out
    assert main(["token", "--dir", str(tmp_path / "home")]) == 0
    assert capsys.readouterr().out == first
    assert (tmp_path / "home" / "token").stat().st_mode & 0o777 == 0o600
    for shell in ("bash", "zsh", "fish"):
        assert main(["completion", shell]) == 0
        assert "_ZRUN_COMPLETE" in capsys.readouterr().out


def test_scoped_tokens_derive_from_the_admin_token(make_run: MakeRun, tmp_path: Path, capsys: Captured) -> None:
    make_run("gpt2-0000aa")
    now = time.time()
    for options, wanted in {
        "--scope viewer": Grant(Scope.VIEWER),
        "--scope agent": Grant(Scope.AGENT),
        "--scope worker": Grant(Scope.WORKER, "gpt2-0000aa"),
    }.items():
        assert main(["token", "gpt2", *options.split()]) == 0
        assert read("secret", capsys.readouterr().out.strip(), now) == wanted
    assert main(["token", "gpt2", "--scope", "viewer", "--valid", "7d"]) == 0
    given = capsys.readouterr().out.strip()
    assert read("secret", given, now) is not None
    assert read("secret", given, now + 8 * 86_400) is None
    home = str(tmp_path / "home")
    for wrong in (["gpt2", "--valid", "7d"], ["--dir", home, "--scope", "worker"], ["gpt2", "--scope", "root"]):
        assert main(["token", *wrong]) == 2


def test_schema_init_token_and_completion_speak_json(
    make_run: MakeRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    make_run("gpt2-0000aa")
    monkeypatch.chdir(tmp_path)
    output: dict[str, Any] = {}
    for command in ("schema", "init", "token", "token --dir home", "completion bash"):
        assert main([*command.split(), "--json"]) == 0
        output[command] = json.loads(capsys.readouterr().out)
    assert "properties" in output["schema"]
    assert output["init"] == {"file": "job.yaml"}
    assert output["token"] == {"job": "gpt2-0000aa", "token": "secret"}
    assert len(output["token --dir home"]["token"]) == 64
    assert "_ZRUN_COMPLETE" in output["completion bash"]["script"]


def test_zrun_alone_prints_the_help_in_groups_one_line_for_each_command(capsys: Captured) -> None:
    assert main([]) == 0
    shown = capsys.readouterr().out
    assert main(["--help"]) == 0
    assert capsys.readouterr().out == shown
    for title, entries in GROUPS.items():
        assert f"\n{title}:\n" in shown
        for name, entry in entries.items():
            assert f"  {name:<11}  {entry.help}\n" in shown


def test_the_help_leads_with_the_job_file_and_the_everyday_subcommands(capsys: Captured) -> None:
    assert main(["--help"]) == 0
    first_screen = capsys.readouterr().out.splitlines()[:24]
    assert first_screen[0] == "Usage: zrun SUBCOMMAND [ARGS]..."
    assert first_screen.index("    zrun launch job.yaml") < first_screen.index("    zrun bash train.sh")
    first_words = {line.split()[0] for line in first_screen if line}
    assert {"launch", "status", "logs", "incidents", "dashboard", "stop"} <= first_words


def test_dashboard_prints_the_address_of_a_live_job(make_run: MakeRun, coordinator: Any, capsys: Captured) -> None:
    fake = coordinator(make_run("gpt2-0000aa"))
    assert main(["dashboard"]) == 0
    assert capsys.readouterr().out == f"{fake.address}/login#token=secret\n"
    fake.stop()
    assert main(["dashboard"]) == Exit.UNREACHABLE


def test_agent_and_coordinator_name_their_missing_options(capsys: Captured, tmp_path: Path) -> None:
    assert main(["coordinator"]) == 2
    assert main(["agent", "--join", "http://127.0.0.1:9"]) == 2
    assert main(["agent", "--join", "http://127.0.0.1:9", "--token-file", str(tmp_path / "none")]) == 2
    assert main(["coordinator", "--dir", str(tmp_path), "--embedded", str(tmp_path)]) == 2
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert main(["coordinator", "--dir", str(tmp_path / "home"), "--port", str(port)]) in {1, 2}
        assert f"127.0.0.1:{port}: Address already in use by process {os.getpid()} (" in capsys.readouterr().err
    assert "Traceback" not in capsys.readouterr().err


@pytest.mark.parametrize("address", ["foo", "http://127.0.0.1:7791x", "http://[::", "http://a:1,foo", ""])
def test_an_agent_rejects_an_impossible_coordinator_address(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.setattr("zrun.agent.main.run_agent", lambda _: Exit.DONE)
    (tmp_path / "token").write_text("secret\n")
    options = ["--token-file", str(tmp_path / "token")]
    assert main(["agent", "--join", address, *options]) == Exit.WRONG_USE
    assert "invalid coordinator address" in capsys.readouterr().err
    assert main(["agent", "--join", "http://a:1, https://b,", *options]) == Exit.DONE


def test_a_reader_that_leaves_a_pipe_is_no_traceback(make_run: MakeRun, write_log: Callable[..., None]) -> None:
    write_log(make_run("gpt2-0000aa", state="FAILED"), 1, 0, ["x" * 200] * 1000)
    done = subprocess.run(
        f"{sys.executable} -m zrun.cli.main logs --tail 0 | head -1",
        shell=True,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.startswith("[rank 0] xxx")
    assert done.stderr == ""


def test_colour_is_for_terminals_only(make_run: MakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    import pty

    make_run("gpt2-0000aa", state="FAILED")

    def shown() -> bytes:
        ours, theirs = pty.openpty()
        with os.fdopen(ours, "rb", buffering=0) as reader:
            command = [sys.executable, "-m", "zrun.cli.main", "status"]
            subprocess.run(command, stdout=theirs, stderr=theirs, check=True)
            return reader.read(4096)

    monkeypatch.setenv("TERM", "xterm")
    assert b"\x1b[31mFAILED" in shown()
    monkeypatch.setenv("NO_COLOR", "1")
    assert b"\x1b" not in shown()
