"""Bulk encoding matches line-by-line encoding, and a flood of warnings does not hide errors."""

import json
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.collector import MAX_FORWARDED_LINES, AttemptLogs
from zrun.agent.logs.encode import LineEncoder
from zrun.agent.logs.parse import LogSource, level_of, levels_of, parse_line
from zrun.agent.logs.splitter import LineSplitter
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor
from zrun.formats.logs.files import parse
from zrun.formats.logs.markers import encode_marker

SOURCE = LogSource("toy-abcdef", 1, "a", 0, 0, "stdout")
LINES = LineEncoder(SOURCE)
TRACEBACK = r"Traceback \(most recent call last\)"
PATTERNS = (
    ("critical", r"\b(CRITICAL|FATAL)\b|^(\[rank\d+\]: *)?Fatal Python error"),
    ("error", rf"\bERROR\b|^(\[rank\d+\]: *)?({TRACEBACK}|[\w.]*Error: )|{TRACEBACK}:$"),
    ("warning", r"\bWARN(ING)?\b|Warning: "),
)
PIECES = st.sampled_from(
    [
        "WARN",
        "WARNING",
        "ERROR",
        "FATAL",
        "CRITICAL",
        "Warning: ",
        "UserWarning: ",
        "ValueError: ",
        "Fatal Python error",
        "Traceback (most recent call last)",
        "[rank3]: ",
        " ",
        ":",
        "_",
        "x",
        "é",
        "…",
        "7",
        "[",
        "a.b.",
        "S",
    ]
)


@given(st.lists(st.lists(PIECES, max_size=5).map("".join), min_size=1, max_size=6))
def test_the_level_of_each_line_is_parsed_from_its_text(lines: list[str]) -> None:
    text = "\n".join([*lines, ""])
    found = levels_of(text)
    wanted = [
        next((level for level, pattern in PATTERNS if re.search(pattern, line, re.ASCII)), "info") for line in lines
    ]
    assert (found if isinstance(found, list) else [found] * len(lines)) == wanted
    assert [level_of(line) for line in lines] == wanted


BAR = "".join(f"\r {n}%|#####          | {n}/100 [00:01<00:02,  5.00it/s, loss=0.3]" for n in range(100))


@pytest.mark.parametrize(
    ("line", "level"),
    [
        (f"{BAR}Traceback (most recent call last):", "error"),
        (f"{BAR}2026-01-01 ERROR the loss exploded", "error"),
        (f"{BAR}\rValueError: bad\r", "error"),
        ("\r ERROR 1 of 2\r 2 of 2", "info"),
        (BAR, "info"),
    ],
)
def test_a_line_behind_a_progress_bar_has_its_own_level(line: str, level: str) -> None:
    assert level_of(line) == level
    assert LINES.encode_chunk(f"{line}\nWARNING\n".encode(), 1.0, 3, None, Redactor()).levels == [level, "warning"]  # type: ignore[union-attr]


@pytest.mark.parametrize(
    "texts",
    [
        ['{"event": "step", "level": "info", "loss": 1}'] * 3,
        ['{"event": "one", "level": "info"}', '{"event": "two", "level": "error"}'],
        ['{"loss": 0.25}', '{"loss": 0.5}'],
        ['{"message": "a \\"quoted\\" line\\nand one more", "levelname": "WARNING"}', '{"message": "ERROR"}'],
        ["text", '{"msg": "own", "level": 40}', "ERROR text", "{'loss': 1.5}", "{", "}", '{"a": 1}'],
        ["{'loss': 1.5, 'epoch': 0.1}"] * 3,
        ['{"text": "x", "record": {"level": {"name": "WARNING"}, "message": "loguru"}}'] * 2,
    ],
)
def test_json_lines_keep_all_their_fields_among_text_lines(texts: list[str]) -> None:
    data = "\n".join([*texts, ""]).encode()
    block = LineSplitter(SOURCE, 3, None).convert(data, 1.0, Redactor(), whole=True)
    for line, text in zip(b"".join(block.parts).splitlines(), texts, strict=True):
        kept = json.loads(line)
        assert kept.get("fields", kept["msg"]) == (json.loads(text) if text.startswith('{"') else text)


@pytest.mark.parametrize(
    ("text", "in_bulk"),
    [("a {b}\n{'loss': 1.5}", True), ('{"a": 1}', False), ('text\n{ "a": NaN}', False), ("text\n{}", False)],
)
def test_only_plain_text_is_encoded_in_bulk(text: str, in_bulk: bool) -> None:
    assert (LINES.encode_chunk(text.encode() + b"\n", 1.0, 3, None, Redactor()) is not None) == in_bulk


@pytest.mark.parametrize(
    "line",
    [b"caf\xe9 ERROR", b"\xe9ERROR", b"cut \xe2\x82", b"\xed\xa0\x80", b"\xff" * 1100 + b" ERROR"],
    ids=["latin-1", "before a keyword", "cut off", "surrogate", "beyond the search limit once escaped"],
)
def test_invalid_bytes_give_the_same_line_in_bulk_and_singly(line: bytes) -> None:
    chunk = LINES.encode_chunk(line + b"\n", 1.0, 3, None, Redactor())
    assert chunk is not None
    assert chunk.lines == LINES.encode_line(parse_line(line), 1.0, 3, None)
    assert "\\x" in json.loads(chunk.lines)["msg"]


def test_a_flood_of_warnings_leaves_room_for_the_error(tmp_path: Path) -> None:
    where = AttemptPaths(RunFolder(tmp_path), "toy-abcdef", "a", 1, "boot")
    where.attempt_dir.mkdir(parents=True)
    logs = AttemptLogs(where, [0], 1 << 30, print)
    (where.attempt_dir / "rank-0.out").write_bytes(b"12:00 WARNING again\n" * 5000 + b"ValueError: here it is\n")
    logs.drain()
    lines, more = logs.take_alerts()
    assert [line.msg for line in lines if line.level == "error"] == ["ValueError: here it is"]
    assert (len(lines), more) == (MAX_FORWARDED_LINES + 1, 5000 - MAX_FORWARDED_LINES)
    logs.close()


def test_a_number_beyond_float_range_can_be_encoded_again() -> None:
    assert json.dumps(parse(b'{"fields": {"loss": 1e999}}'), allow_nan=False) == '{"fields": {"loss": "1e999"}}'


def test_a_message_of_zrun_does_not_continue_a_progress_bar() -> None:
    data = b"50%" + encode_marker(3, "", 1.0) + b"zrun: resuming\n" + encode_marker(3, "", 1.0) + b"zrun: saved\n"
    block = LineSplitter(SOURCE, 3, None).convert(data, 1.0, Redactor(), whole=True)
    assert block.last_texts() == ["50%", "zrun: resuming", "zrun: saved"]
