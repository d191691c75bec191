"""Tailing and following log files, and the filters of `zrun logs`."""

import io
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tqdm import tqdm

from zrun.cli import options
from zrun.cli.commands.inspecting import logs as logs_command
from zrun.cli.main import main
from zrun.cli.output import console
from zrun.client import logs as client_logs
from zrun.client import lookup
from zrun.coordinator.jobs import logs as coordinator_logs
from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.strings.number_lists import parse_numbers
from zrun.formats import line_blocks
from zrun.formats.logs import files, merge
from zrun.formats.logs.follow import FileFollower

MakeRun = Callable[..., RunFolder]


WriteLog = Callable[..., None]


@settings(max_examples=60, deadline=None)
@given(st.lists(st.text(max_size=90)), st.integers(0, 12), st.sampled_from([7, 64, 65536]), st.text(max_size=5))
def test_reading_the_tail_equals_reading_the_whole_file(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str], count: int, block: int, unfinished: str
) -> None:
    path = tmp_path_factory.mktemp("tail") / "rank-0.jsonl"
    path.write_bytes(
        b"".join(json.dumps({"msg": t}).encode() + b"\n" for t in texts) + unfinished.encode().replace(b"\n", b"")
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(line_blocks, "_BLOCK", block)
        patch.setattr(line_blocks, "_PROBE", block)
        seen = [line["msg"] for line in files.tail(path, count, lambda line: "a" not in line["msg"])]
        every = [line["msg"] for line in files.tail(path, len(texts) + 1, lambda _: True)]
        rest = FileFollower(path, at_end=True).end
    wanted = [t for t in texts if "a" not in t]
    assert every == texts
    assert seen == (wanted[-count:] if count else [])
    assert rest == path.read_bytes().rfind(b"\n") + 1


@settings(max_examples=40, deadline=None)
@given(st.lists(st.binary(max_size=30), max_size=12))
def test_a_growing_file_gives_each_whole_line_once_however_it_is_written(
    tmp_path_factory: pytest.TempPathFactory, pieces: list[bytes]
) -> None:
    path = tmp_path_factory.mktemp("grow") / "rank-0.jsonl"
    growing = FileFollower(path)
    seen = growing.read()
    for piece in pieces:
        with path.open("ab") as file:
            file.write(piece)
        seen += growing.read(most=8)
    while more := growing.read(most=8):
        seen += more
    whole = b"".join(pieces).split(b"\n")[:-1]
    assert seen == [files.parse(raw) for raw in whole]


@pytest.fixture
def run(make_run: MakeRun, write_log: WriteLog) -> RunFolder:
    folder = make_run("gpt2-0000aa", state="FAILED", incidents=[{"id": 1, "class": "crash", "rank": 1, "attempt": 2}])
    write_log(folder, 1, 0, ["old"])
    for texts in ("a0", "b0", "c0"):
        write_log(folder, 2, 0, [texts])
        write_log(folder, 2, 1, [texts[0] + "1"])
    write_log(folder, 2, 1, ["boom", "at line 3"], level="error", stream="stderr")
    write_log(folder, 2, 0, ["echo"], level="error")
    return folder


def messages(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[str]:
    assert main(["logs", "gpt2", *arguments]) == 0
    return capsys.readouterr().out.splitlines()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--rank", "1", "--stream", "stdout"], ["[rank 1] a1", "[rank 1] b1", "[rank 1] c1"]),
        (["--node", "n0", "--level", "info", "--grep", "^[bc]"], ["[rank 0] b0", "[rank 0] c0"]),
        (["--attempt", "1"], ["[rank 0] old"]),
        (["--attempt", "all", "--rank", "0", "--grep", "old|a0"], ["[rank 0] old", "[rank 0] a0"]),
        (["--first-error"], ["[rank 1] boom", "[rank 1] at line 3"]),
        (["--first-error", "--grep", "line"], ["[rank 1] at line 3"]),
        (["--first-error", "--stream", "stdout"], ["[rank 0] echo"]),
        (["--level", "error", "--rank", "1"], ["[rank 1] boom", "[rank 1] at line 3"]),
        (
            ["--since", "2026-01-01T00:00:04.500Z", "--level", "info", "--stream", "stdout", "--rank", "0"],
            ["[rank 0] c0", "[rank 0] echo"],
        ),
        (["--since", "1m"], []),
    ],
)
def test_logs_shows_what_the_filters_ask_for(
    run: RunFolder, capsys: pytest.CaptureFixture[str], arguments: list[str], expected: list[str]
) -> None:
    assert messages(capsys, *arguments) == expected


def test_a_json_line_is_shown_and_searched_with_all_its_fields(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, printed = make_run("gpt2-0000aa"), '{"event": "eval", "step": 100, "accuracy": 0.93, "set": "é"}'
    write_log(folder, 1, 0, ["eval"], fields=json.loads(printed))
    write_log(folder, 1, 0, ["done"])
    assert main(["logs"]) == 0
    assert capsys.readouterr().out == f"[rank 0] {printed}\n[rank 0] done\n"
    for pattern in ("accuracy", "^eval$"):
        assert main(["logs", "--grep", pattern]) == 0
        assert capsys.readouterr().out == f"[rank 0] {printed}\n"


def test_an_attempt_without_errors_points_to_the_attempts_that_have_some(
    run: RunFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["logs", "gpt2", "--first-error", "--attempt", "1"]) == 0
    output = capsys.readouterr()
    assert (output.out, output.err) == (
        "",
        "zrun: no error found in attempt 1; use `--attempt all` to search every attempt\n",
    )


def test_ranks_are_merged_by_time_and_json_lines_are_whole(run: RunFolder, capsys: pytest.CaptureFixture[str]) -> None:
    assert messages(capsys, "--stream", "stdout", "--level", "info", "--grep", "^[abc]") == [
        "[rank 0] a0",
        "[rank 1] a1",
        "[rank 0] b0",
        "[rank 1] b1",
        "[rank 0] c0",
        "[rank 1] c1",
    ]
    lines = messages(capsys, "--json", "--tail", "1")
    assert json.loads(lines[0])["msg"] == "echo"


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--rank", "x"], 2),
        (["--grep", "("], 2),
        (["--attempt", "9"], 102),
        (["--since", "soon"], 2),
        (["--attempt", "-1"], 2),
    ],
)
def test_nonsense_is_refused_with_a_reason(
    run: RunFolder, capsys: pytest.CaptureFixture[str], arguments: list[str], code: int
) -> None:
    assert main(["logs", "gpt2", *arguments]) == code
    assert "Traceback" not in capsys.readouterr().err


def test_control_characters_of_a_job_do_not_reach_the_terminal(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    write_log(make_run("gpt2-0000aa", state="FAILED"), 1, 0, ["\x1b[31mred\x1b[0m \x1b]0;title\x07\x9b \x08back\ttab"])
    assert messages(capsys) == ["[rank 0] red \\x1b]0;title\\x07\\x9b \\x08back\ttab"]


def test_a_progress_bar_shows_its_newest_state_and_the_text_after_it(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    bar = "".join(f"\repoch 1: {n}%" for n in range(100))
    write_log(make_run("gpt2-0000aa", state="FAILED"), 1, 0, [f"{bar}[INFO] saved", f"{bar}\r", "plain\r"])
    assert messages(capsys) == ["[rank 0] epoch 1: 99%[INFO] saved", "[rank 0] epoch 1: 99%", "[rank 0] plain"]
    assert bar in json.loads(messages(capsys, "--json")[0])["msg"]


def test_a_nested_progress_bar_leaves_no_cursor_movements(make_run, write_log, capsys) -> None:
    written = io.StringIO()
    options = {"file": written, "bar_format": "{desc} {n}", "mininterval": 0}
    with tqdm(desc="train", **options), tqdm(desc="eval", **options) as inner:
        inner.update()
    assert "\x1b[A" in written.getvalue()
    lines = [*written.getvalue().split("\n"), "\x1b[?25l\r\x1b[2K\x1b[1Aas rich draws\x1b[?25h"]
    write_log(make_run("gpt2-0000aa", state="FAILED"), 1, 0, lines)
    shown = {line.removeprefix("[rank 0]").strip() for line in messages(capsys)}
    assert shown == {"", "train 0", "eval 0", "eval 1", "as rich draws"}
    assert console.one_line("eval 1\x1b[A") == "eval 1"


def test_a_terminal_gets_the_jobs_colours_and_no_other_control_character(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr("sys.stdout", Terminal())
    assert console.escape_control_characters("\x1b[31mred\x1b[2J\u202e") == "\x1b[31mred\\x1b[2J\\u202e\x1b[0m"
    assert console.escape_control_characters("\x1b[2J\ttab") == "\\x1b[2J\ttab"


def test_an_unknown_rank_is_refused_with_the_valid_ranks(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    for rank in (0, 1):
        write_log(folder, 1, rank, ["hello"])
    assert main(["logs", "--rank", "77"]) == 102
    assert capsys.readouterr().err == "zrun: there are no logs of rank 77\n  ranks with logs: 0, 1\n"
    assert main(["logs", "--rank", "1,77"]) == 0


def test_following_ends_with_the_job_and_misses_and_doubles_no_line(
    make_run: MakeRun, coordinator: Callable[..., Any], write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_run("gpt2-0000aa", state="RUNNING")
    write_log(folder, 1, 0, [f"old {n}" for n in range(50)])
    fake = coordinator(folder)

    def train() -> None:
        assert fake.asked.wait(60)  # else the second attempt is there before anybody follows the first
        for n in range(100):
            write_log(folder, 1, 0, [f"new {n}"])
        write_log(folder, 2, 0, ["second attempt"])
        fake.finish("SUCCEEDED")

    thread = threading.Thread(target=train)
    thread.start()
    seen = messages(capsys, "-f", "--tail", "0")
    thread.join()
    wanted = [*(f"old {n}" for n in range(50)), *(f"new {n}" for n in range(100)), "second attempt"]
    assert seen == [f"[rank 0] {text}" for text in wanted]


def test_following_one_attempt_shows_no_other_and_ends_with_it(
    make_run: MakeRun, coordinator: Callable[..., Any], write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_run("gpt2-0000aa", state="RUNNING")
    write_log(folder, 1, 0, ["first"])
    write_log(folder, 2, 0, ["second"])
    fake = coordinator(folder)
    fake.status["attempts"] = [{"attempt": 1, "ended_at_s": 9.5}, {"attempt": 2, "ended_at_s": None}]
    assert messages(capsys, "-f", "--attempt", "1") == ["[rank 0] first"]
    assert merge.Follower(folder, merge.Filter(), [1], newer=False).read_new_lines() == []


def test_times_that_people_type_are_understood() -> None:
    now = datetime(2026, 1, 2, 12, 0, 0, tzinfo=UTC)
    assert options.parse_since("90m", now) == "2026-01-02T10:30:00.000Z"
    assert options.parse_since("2026-01-02T11:00:00+02:00", now) == "2026-01-02T09:00:00.000Z"
    assert options.parse_duration("1h30m") == 5400.0
    assert parse_numbers("0,4-6", "rank") == [0, 4, 5, 6]
    for nonsense in ("10", "1x", "", "m"):
        with pytest.raises(UsageError):
            options.parse_duration(nonsense)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90 min", 5400),
        ("1h and 30m", 5400),
        ("99999d", 99999 * 86400),
        (f"{0.1 + 0.2}s", 0.1 + 0.2),
        ("1s" * 9, 9),
        ("\N{FULLWIDTH DIGIT NINE}m", 540),
    ],
)
def test_options_take_the_durations_of_a_job_file_at_any_length(text: str, seconds: float) -> None:
    assert options.parse_duration(text) == options.parse_age(text) == seconds


@pytest.mark.parametrize(("text", "hours"), [("14:30:00", 14.5), ("1-00:00:00", 24), ("1-12", 36), ("12-01:30", 289.5)])
def test_slurms_forms_are_a_time_limit_but_no_age(text: str, hours: float, capsys: pytest.CaptureFixture[str]) -> None:
    assert options.parse_duration(text) == hours * 3600
    for command in (["ls", "--since"], ["clean", "--older-than"], ["ckpt", "prune", ".", "--older-than"]):
        assert main([*command, text]) == 2
        assert "could be a duration, a time of day or a date" in capsys.readouterr().err
    with pytest.raises(UsageError, match="neither a duration nor a time"):
        options.parse_since(text, datetime(2026, 1, 2, tzinfo=UTC))


def test_no_log_file_is_no_error(make_run: MakeRun, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    make_run("gpt2-0000aa", state="STOPPED")
    assert messages(capsys) == []
    assert files.tail(tmp_path / "none", 5, lambda _: True) == []


def test_the_level_critical_is_the_highest_and_an_unknown_one_is_refused(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = make_run("gpt2-0000aa", state="FAILED")
    write_log(folder, 1, 0, ["bad"], level="error")
    write_log(folder, 1, 0, ["worse"], level="critical")
    for level in ("critical", "CRITICAL"):
        assert main(["logs", "--level", level]) == 0
        assert capsys.readouterr().out == "[rank 0] worse\n"
    assert main(["logs", "--level", "error"]) == 0
    assert capsys.readouterr().out == "[rank 0] bad\n[rank 0] worse\n"
    assert main(["logs", "--level", "loud"]) == 2
    assert "'critical'" in capsys.readouterr().err


def test_a_run_on_another_machine_is_followed_until_its_job_is_over(
    make_run: MakeRun, write_log: WriteLog, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator's own answers, without a network between."""
    folder = make_run("gpt2-0000aa", state="RUNNING")
    write_log(folder, 1, 0, ["old"])
    turns: Iterator[Callable[[], object]] = iter(
        [
            lambda: write_log(folder, 1, 0, ["new"]),
            lambda: None,
            lambda: write_log(folder, 2, 0, ["second attempt"]),
            lambda: monkeypatch.setattr(client_logs, "is_over", lambda _: True),
            *[lambda: None] * 9,
        ]
    )

    class There:
        def __enter__(self) -> Self:
            return self

        def __exit__(self, *_: object) -> None: ...

        def read(
            self, job: str, what: str, *, after: str = "", follow: str | None = None, tail: int = 9, **_: Any
        ) -> Any:
            if after:
                next(turns)()
            return coordinator_logs.query_logs(
                folder, coordinator_logs.LogQuery(tail, follow=follow == "true", after=after), merge.Filter(), set()
            )

    monkeypatch.setattr(client_logs, "_REMOTE_POLL_S", 0.0)
    monkeypatch.setattr(client_logs, "is_over", lambda _: False)
    monkeypatch.setattr(lookup.Target, "client", lambda _self, **_: There())
    monkeypatch.setattr("zrun.cli.commands.job_command.find", lambda *_: lookup.Target("gpt2-0000aa", "gpt2", None))
    monkeypatch.setattr(time, "monotonic", itertools.count().__next__)
    assert messages(capsys, "-f") == ["[rank 0] old", "[rank 0] new", "[rank 0] second attempt"]


@settings(max_examples=80, deadline=None)
@given(st.lists(st.text(max_size=60), max_size=30), st.integers(0, 30), st.sampled_from([", ", ","]), st.booleans())
def test_the_first_error_is_found_wherever_it_is(
    tmp_path_factory: pytest.TempPathFactory, texts: list[str], at: int, comma: str, decoy: bool
) -> None:
    path = tmp_path_factory.mktemp("first") / "rank-0.jsonl"
    lines = [{"ts": "t", "level": "info", "msg": text} for text in texts]
    lines[at:at] = [{"ts": "t", "level": "error", "msg": "boom"}, {"ts": "t", "level": "critical", "msg": "worse"}]
    if decoy:
        lines.insert(0, {"ts": "t", "level": "info", "msg": '"level":"error","msg":'})
    form = (comma, ": " if comma == ", " else ":")
    path.write_bytes(b"".join(json.dumps(line, separators=form).encode() + b"\n" for line in lines))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "_SEARCHED", 64)
        found = files.from_first_error(path, 3)
    begin = next(n for n, line in enumerate(lines) if line["level"] == "error")
    counted = [n for n in range(begin, len(lines)) if not lines[n]["msg"].startswith("  ")]
    assert found == lines[begin : counted[2] + 1 if len(counted) > 2 else None]


@pytest.mark.parametrize("prefix", ["", "[rank0]: "])
def test_the_first_error_includes_the_exception_of_a_long_traceback(make_run, write_log, capsys, prefix):
    folder = make_run("gpt2-0000aa", state="FAILED")
    write_log(folder, 1, 0, [f"{prefix}Traceback (most recent call last):"], level="error")
    write_log(folder, 1, 0, [f'{prefix}  File "train.py", line 3, in f', f"{prefix}    f()"] * 100)
    write_log(folder, 1, 0, [f"{prefix}ValueError: the cause", *["later"] * 100])
    shown = messages(capsys, "--first-error")
    assert shown[201].endswith("ValueError: the cause")
    assert shown[202:] == ["[rank 0] later"] * 38


def test_a_line_of_a_million_odd_characters_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    logs_command.show_line({"rank": 0, "level": "info", "msg": "\x01" * 1_000_000})
    assert len(capsys.readouterr().out) > 4_000_000


def test_the_first_error_of_a_killed_rank_is_its_end_and_not_a_peers_error(make_run, write_log, capsys):
    incidents = [{"id": 1, "rank": 1, "attempt": 1}, {"id": 2, "attempt": 2, "headline": "node b was lost"}]
    folder = make_run("gpt2-0000aa", state="FAILED", incidents=incidents)
    write_log(folder, 1, 1, ["loss 2.1", "zrun: killed by SIGKILL, not by zrun"])
    write_log(folder, 1, 0, ["Connection closed by peer"], level="error")
    write_log(folder, 2, 0, ["loss 2.0"])
    for attempt in ("1", "all"):
        shown = messages(capsys, "--first-error", "--attempt", attempt)
        assert shown == ["[rank 1] loss 2.1", "[rank 1] zrun: killed by SIGKILL, not by zrun"]
    assert main(["logs", "--first-error"]) == 0
    assert "attempt 2 ended because of node b was lost" in capsys.readouterr().err


@pytest.mark.parametrize("from_start", [False, True])
@pytest.mark.parametrize("tail", [1, 2, 3, 100])
def test_the_pages_of_all_attempts_have_each_line_once(make_run, write_log, from_start, tail):
    folder = make_run("gpt2-0000aa")
    attempts = range(1, 4 * coordinator_logs.MAX_ATTEMPTS, 2)
    for attempt in attempts:
        write_log(folder, attempt, attempt % 3, [f"{attempt}a", f"{attempt}b"])

    found, page = [], ""
    while page is not None:
        query = coordinator_logs.LogQuery(tail, from_start=from_start, page=page, all_attempts=True)
        answer = coordinator_logs.query_logs(folder, query, merge.Filter(), set())
        texts = [line["msg"] for line in answer["lines"]]
        assert len(texts) <= tail
        found, page = found + texts if from_start else texts + found, answer.get("next_page")
    assert found == [f"{attempt}{letter}" for attempt in attempts for letter in "ab"]


def test_a_traceback_has_one_rank_prefix(make_run, write_log, capsys):
    write_log(make_run("gpt2-0000aa"), 1, 1, ["[rank1]:   File 'train.py'", "[rank0]: said by another"])
    assert messages(capsys) == ["[rank 1]   File 'train.py'", "[rank 1] [rank0]: said by another"]


@pytest.mark.parametrize("options", [[], ["--tail", "3"], ["--tail", "1"], ["--tail", "0"], ["--first-error"]])
@pytest.mark.parametrize("scan_bytes", [1, 1 << 20])
def test_all_attempts_are_the_same_on_another_machine(make_run, write_log, capsys, monkeypatch, options, scan_bytes):
    folder = make_run("gpt2-0000aa", state="FAILED")
    write_log(folder, 1, 0, ["first"])
    for attempt in (2, 4):
        write_log(folder, attempt, 0, [f"error of {attempt}", "end"], level="error")
    local_lines = messages(capsys, "--attempt", "all", *options)

    def read(job, route, *, tail, attempt, first_error=None, from_start=None, page="", **_):
        options = {"from_start": bool(from_start), "page": page, "all_attempts": attempt == "all"}
        query = coordinator_logs.LogQuery(tail, None, first_error == "true", **options)
        return coordinator_logs.query_logs(folder, query, merge.Filter(), set())

    monkeypatch.setattr(coordinator_logs, "MAX_SCAN_BYTES", scan_bytes)
    monkeypatch.setattr(lookup.Target, "client", lambda _self, **_: nullcontext(SimpleNamespace(read=read)))
    monkeypatch.setattr("zrun.cli.commands.job_command.find", lambda *_: lookup.Target("gpt2-0000aa", "gpt2", None))
    assert messages(capsys, "--attempt", "all", *options) == local_lines != []
