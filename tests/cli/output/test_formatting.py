"""Formatting of the progress line, the verdict and the checkpoint list."""

import hashlib
import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from zrun.cli.commands.inspecting.status import describe_status
from zrun.cli.main import main
from zrun.cli.output import attempt_text, console, incident_text, verdict
from zrun.cli.output.progress import Progress, format_progress
from zrun.core.run_dir import RunFolder
from zrun.decisions.views.decoding import decode, decode_status
from zrun.decisions.views.schema import AttemptSummary, IncidentSummary
from zrun.formats.checkpoint.manifest import Manifest, ShardFile

RUNNING: dict[str, Any] = {
    "state": "RUNNING",
    "attempt": 1,
    "total_steps": 100,
    "metrics": {"loss": 2.5, "tokens_s": 1234},
}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_the_progress_line_says_step_loss_speed_and_time_left() -> None:
    assert format_progress(decode_status(RUNNING | {"step": 20, "step_s": 0.05, "steps_per_s": 2.0})) == (
        "step 20/100  loss 2.5  1,234 tokens/s  2 steps/s  ETA 40s"
    )
    assert format_progress(decode_status({"step": 3})) == "step 3"
    assert format_progress(decode_status(RUNNING | {"step": 20, "steps_per_s": 0.25})).endswith(
        "4.0s per step  ETA 5m 20s"
    )
    assert "ETA" not in format_progress(decode_status(RUNNING | {"step": 20, "step_s": 0.05}))


@pytest.mark.parametrize("value", [2.25, "nan"])
def test_the_progress_line_says_which_step_its_loss_is_of(value: float | str) -> None:
    status = decode_status(RUNNING | {"step": 24, "loss": {"name": "loss", "step": 20, "value": value}})
    assert format_progress(status).startswith(f"step 24/100  loss {value} (step 20)  ")


def test_on_a_terminal_it_is_rewritten_in_place_and_cleared_before_other_output() -> None:
    terminal = Terminal()
    progress = Progress(terminal, now=0.0)
    for second in range(3):
        progress.update(decode_status(RUNNING | {"step": 10 + 5 * second, "steps_per_s": 5.0}), float(second))
    assert terminal.getvalue().count("\r\x1b[K") == 3
    assert terminal.getvalue().endswith("5 steps/s  ETA 16s")
    progress.clear()
    assert terminal.getvalue().endswith("\r\x1b[K")


def test_elsewhere_it_is_printed_every_five_seconds_and_only_when_something_moved() -> None:
    pipe = io.StringIO()
    progress = Progress(pipe, now=0.0)
    for tenth in range(200):
        progress.update(decode_status(RUNNING | {"step": 1 + min(tenth, 90)}), tenth / 10)
    assert len(pipe.getvalue().splitlines()) == 2
    assert "\x1b" not in pipe.getvalue()


def test_no_step_of_an_older_attempt_is_shown_as_one_of_a_new_attempt_that_has_made_none() -> None:
    terminal = Terminal()
    progress = Progress(terminal, now=0.0)
    older = {"attempt": 1, "last_step": 60}
    progress.update(
        decode_status(RUNNING | {"step": 60, "attempt": 2, "attempts": [older, {"attempt": 2, "last_step": 0}]}), 5.0
    )
    assert terminal.getvalue() == ""
    progress.update(
        decode_status(RUNNING | {"step": 2, "attempt": 2, "attempts": [older, {"attempt": 2, "last_step": 2}]}), 6.0
    )
    assert "step 2/100" in terminal.getvalue()


def test_an_attempt_names_the_checkpoints_that_it_skipped():
    skipped = [{"path": f"s3://runs/a/step-0000{step}", "reason": "digest mismatch"} for step in (96, 90)]
    attempt = {"attempt": 2, "outcome": "stopped", "resumed_from": {"step": 0, "tier": "disk"}, "skipped": skipped}
    expected = "from step 0 (disk), skipped unusable step-000096 and 1 more"
    assert attempt_text.format_attempt(decode(AttemptSummary, attempt)).endswith(expected)
    assert expected in "\n".join(
        verdict.format_verdict(decode_status({"state": "STOPPED", "attempts": [attempt]}), "runs/a")
    )


def test_an_attempt_whose_start_was_missed_is_shown_by_its_last_step() -> None:
    unseen = {"attempt": 1, "outcome": "fault", "first_step": None, "last_step": 200}
    assert attempt_text.format_attempt(decode(AttemptSummary, unseen)) == "attempt 1: fault, steps to 200"
    only_resumed = unseen | {"resumed_from": {"step": 200, "tier": "memory"}}
    assert "fault, no step, from step 200" in attempt_text.format_attempt(decode(AttemptSummary, only_resumed))
    assert attempt_text.format_steps(decode(AttemptSummary, {"first_step": 0, "last_step": None})) == ""


INCIDENT: dict[str, Any] = {
    "id": 1,
    "class": "crash",
    "rank": 1,
    "node": "a",
    "attempt": 2,
    "exception": "ValueError",
    "message": "bad\nsample",
    "where": "data.py:10",
    "step": 61,
    "batch": "e0-s000061-00000000",
    "because": [f"reason {n}" for n in range(40)],
    "followed": list(range(2, 99)),
    "last_lines": ["a", "b", "c", "d" * 5000],
    "ranks": [1],
    "nodes": ["a"],
    "frames": [f"train.py:{n} in main: {'x' * 999}" for n in range(99)],
}


def test_the_verdict_suggests_an_alternative_when_a_plain_resume_would_fail_again() -> None:
    way = "zrun resume --allow-changed scheduler j"
    lines = verdict.format_verdict(
        decode_status({"job": "j", "state": "FAILED", "attempts": [], "incidents": [], "hint": way}), "/r"
    )
    assert lines[-1].split(maxsplit=1) == ["next", way]


def test_the_verdict_names_the_first_cause_and_fits_on_a_screen() -> None:
    attempts = [{"attempt": n, "outcome": "fault", "first_step": 1, "last_step": 9} for n in range(1, 40)]
    lines = verdict.format_verdict(
        decode_status(
            {
                "job": "gpt2-0000aa",
                "state": "FAILED",
                "reason": "budget spent",
                "attempts": attempts,
                "incidents": [INCIDENT],
            }
        ),
        "/runs/gpt2-0000aa",
    )
    assert len(lines) <= verdict.LONGEST
    assert max(len(text) for text in lines) < 400
    text = "\n".join(lines)
    for wanted in (
        "decided   budget spent",
        "FAILED: crash of rank 1 on node a: ValueError: bad sample",
        "data.py:10",
        "39",
        "/runs/gpt2-0000aa/logs/attempt-2/rank-1.jsonl",
        "zrun resume gpt2-0000aa",
    ):
        assert wanted in text


def test_ranks_that_failed_alike_are_reported_once_and_the_line_that_raised_is_shown() -> None:
    alike = INCIDENT | {
        "ranks": [0, 1, 2, 3],
        "rank": 0,
        "nodes": ["a", "b"],
        "followed": [],
        "frames": ["train.py:9 in main: raise ValueError(bad)"],
    }
    lines = verdict.format_verdict(
        decode_status({"job": "j", "state": "FAILED", "attempts": [], "incidents": [alike]}), "/runs/j"
    )
    text = "\n".join(lines)
    assert "crash of ranks 0-3 on nodes a, b: ValueError: bad sample" in text
    assert "stack     train.py:9 in main: raise ValueError(bad)" in text
    assert "last line" not in text, "they would say the traceback again"
    assert "/runs/j/incidents/0001" in text


def test_without_an_exception_the_last_lines_are_shown() -> None:
    killed = INCIDENT | {"exception": None, "message": None, "signal": "SIGSEGV", "frames": ["train.py:9 in main"]}
    text = "\n".join(
        verdict.format_verdict(decode_status({"job": "j", "state": "FAILED", "incidents": [killed]}), "/runs/j")
    )
    assert "killed by SIGSEGV" in text
    assert "train.py:9 in main" in text
    assert "last line a" in text


def test_zruns_own_message_is_not_quoted_as_the_ranks_last_line() -> None:
    killed = INCIDENT | {"exception": None, "signal": "SIGSEGV", "last_lines": ["loss 0.5", "zrun: resuming"]}
    lines = verdict.format_verdict(decode_status({"job": "j", "state": "FAILED", "incidents": [killed]}), "/runs/j")
    assert "  last line loss 0.5" in lines
    assert "resuming" not in "".join(lines)


def test_the_console_ends_an_uneventful_success_with_one_line() -> None:
    status = {"job": "j", "state": "SUCCEEDED", "reason": "done", "attempts": [{"attempt": 1}]}
    assert verdict.format_ending(decode_status(status), "/runs/j") == ["j SUCCEEDED: done"]
    for news in (
        {"attempts": [{"attempt": 1}, {"attempt": 2}]},
        {"appended_twice": ["/out/log"]},
        {"state": "STOPPED"},
    ):
        eventful = decode_status(status | news)
        assert verdict.format_ending(eventful, "/runs/j") == verdict.format_verdict(eventful, "/runs/j")


def test_a_job_that_was_stopped_or_got_through_does_not_blame_an_old_incident() -> None:
    got_further = [{"attempt": 2, "completed_step": 60}, {"attempt": 3, "completed_step": 61}]
    for state in ("STOPPED", "SUCCEEDED"):
        text = "\n".join(
            verdict.format_verdict(
                decode_status({"job": "j", "state": state, "attempts": got_further, "incidents": [INCIDENT]}), "/r"
            )
        )
        assert "because" not in text
        assert "survived  crash of rank 1" in text


def test_a_fault_that_has_repeated_is_named_once() -> None:
    status = {"job": "j", "state": "SUCCEEDED", "attempts": [], "incidents": [INCIDENT, INCIDENT]}
    text = "\n".join(verdict.format_verdict(decode_status(status), "/r"))
    assert text.count("crash of rank 1") == 1


def test_a_withdrawn_suspicion_is_not_counted_as_a_survived_hang() -> None:
    alarm = {"class": "hang", "rank": 0, "suspicion": True, "open": False, "headline": "no progress for 3 s"}
    text = "\n".join(
        verdict.format_verdict(
            decode_status({"job": "j", "state": "SUCCEEDED", "attempts": [{}], "incidents": [alarm]}), "/r"
        )
    )
    assert "survived" not in text
    assert "pauses    1 looked like a hang" in text


@pytest.mark.parametrize(
    ("incident", "text"),
    [
        ({"class": "crash", "rank": 0, "signal": "SIGKILL"}, "crash of rank 0: killed by SIGKILL"),
        ({"class": "crash", "rank": 0, "exit_code": 7}, "crash of rank 0: exit code 7"),
        ({"class": "node", "node": "b", "headline": "silent for 3 s"}, "node b: silent for 3 s"),
        (
            {
                "class": "hang",
                "rank": 1,
                "node": "a",
                "signal": "SIGKILL",
                "headline": "1 of 2 ranks in all_reduce #17",
            },
            "hang of rank 1 on node a: 1 of 2 ranks in all_reduce #17",
        ),
        (
            {
                "class": "hang",
                "rank": 0,
                "exception": "DistBackendError",
                "message": "timed out",
                "headline": "rank 1 not there",
            },
            "hang of rank 0: rank 1 not there",
        ),
        (
            {"class": "crash", "rank": 1, "exit_code": 0, "headline": "rank 1: exited with code 0 before the others"},
            "crash of rank 1: exited with code 0 before the others",
        ),
        ({"class": "crash", "rank": 1, "exception": "E", "message": "a\nb" + "c" * 999}, None),
    ],
)
def test_an_incident_has_a_headline_of_one_line(incident: dict[str, Any], text: str | None) -> None:
    output = incident_text.headline(decode(IncidentSummary, incident))
    assert output == text or (text is None and output.startswith("crash of rank 1: E: a bccc"))
    assert "\n" not in output
    assert len(output) < 400


def test_spans_and_sizes_are_short() -> None:
    assert [console.format_duration(s) for s in (None, 0.42, 12.3, 200.0, 7500.0, 273600.0)] == [
        "-",
        "0.4s",
        "12s",
        "3m 20s",
        "2h 05m",
        "3d 04h",
    ]
    assert [console.size(n) for n in (None, 12, 1536, 3 << 40)] == ["-", "12 B", "1.5 KiB", "3.0 TiB"]


def write_checkpoint(directory: Path, step: int, content: bytes, digest_of: bytes) -> None:
    folder = directory / f"step-{step:06d}"
    folder.mkdir(parents=True)
    (folder / "rank-0.safetensors").write_bytes(content)
    shard = ShardFile("rank-0.safetensors", len(content), f"sha256:{hashlib.sha256(digest_of).hexdigest()}", 0)
    made = Manifest("gpt2-0000aa", "gpt2", 1, step, None, 1, "ddp", "2026-01-01T00:00:00Z", [shard], {}, {})
    (folder / "manifest.json").write_text(made.to_json())


def test_checkpoints_are_listed_and_verified_by_job_and_by_folder(
    make_run: Callable[..., RunFolder], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    write_checkpoint(folder.checkpoints, 10, b"whole", b"whole")
    write_checkpoint(folder.checkpoints, 20, b"flipp", b"flip!")
    (folder.checkpoints / "step-000030").mkdir()
    for where in ([], ["gpt2"], [str(folder.checkpoints)], [str(folder.root)]):
        assert main(["ckpt", "ls", *where, "--json"]) == 0
        rows = json.loads(capsys.readouterr().out)
        assert [(r["step"], r["state"]) for r in rows] == [(30, "partial"), (20, "complete"), (10, "complete")]
    assert main(["ckpt", "verify", "--step", "10"]) == 0
    assert main(["ckpt", "verify", "--step", "20"]) == 1
    assert "digest mismatch" in capsys.readouterr().out
    assert main(["ckpt", "verify", "--step", "99"]) == 102
    assert main(["ckpt", "ls", "/no/such"]) == 102


def test_a_failure_without_a_rank_shows_its_own_message_and_its_node_once() -> None:
    output = "node a: torchrun ended while its ranks lived (SIGKILL)"
    incident = {"class": "crash", "rank": None, "node": "a", "signal": "SIGKILL", "headline": output}
    assert (
        incident_text.headline(decode(IncidentSummary, incident))
        == "crash on node a: torchrun ended while its ranks lived (SIGKILL)"
    )


@pytest.mark.parametrize(
    ("kind", "word"), [("early-exit", "exited early"), ("ended-by-us", "ended"), ("raised", "failed")]
)
def test_only_a_rank_that_has_failed_is_called_failed(kind, word):
    status = {
        "state": "FAILED",
        "nodes": [{"node": "a", "ranks": [{"rank": 1, "state": "failed", "pid": 7}]}],
        "attempts": [{"ends": [{"rank": 1, "kind": kind}]}],
    }
    assert f" a     {word}  " in "\n".join(describe_status(decode_status(status)))


@pytest.mark.parametrize("steps", [None, 30, 60])
def test_a_job_that_was_stopped_before_it_got_past_a_fault_has_not_survived_it(steps):
    attempts = [{"attempt": 2, "completed_step": 60}, {"attempt": 3, "completed_step": steps}]
    status = decode_status({"state": "STOPPED", "attempts": attempts, "incidents": [INCIDENT]})
    text = "\n".join(verdict.format_verdict(status, "/r"))
    assert "survived" not in text
    assert "faults    crash of rank 1" in text


def test_diverged_replicas_are_a_fault_of_the_training_and_not_of_a_resume():
    risk = {"code": "replicas-diverged", "what": "replicated weights have diverged: head.bias"}
    text = "\n".join(verdict.format_verdict(decode_status({"state": "SUCCEEDED", "resume_risks": [risk]}), "/r"))
    assert "training  may be wrong: replicated weights have diverged: head.bias" in text
    assert "resume" not in text


def test_the_faults_that_do_not_fit_in_the_row_are_counted():
    incidents = [INCIDENT | {"rank": rank, "alike": [rank]} for rank in range(5)]
    status = decode_status({"state": "SUCCEEDED", "incidents": incidents})
    (row,) = [line for line in verdict.format_verdict(status, "/r") if "survived" in line]
    assert [f"crash of rank {rank} " in row for rank in range(5)] == [True, False, False, True, True]
    assert row.endswith("; and 2 more")
