"""The prefixed console shows whole JSON lines, and redraws progress bars on a terminal."""

import io

import pytest

from zrun.cli.output.display import Display
from zrun.cli.output.rank_output import RankLines
from zrun.decisions.views.decoding import decode_status


class Terminal(io.StringIO):
    def isatty(self):
        return True


def show_bar_and_json():
    display = Display()
    for text in ("10%", "50%"):
        display.show_line({"rank": 0, "msg": text, "partial": True})
        display.progress.update(decode_status({"state": "RUNNING", "step": 3}), 0.0)
    display.show_line({"rank": 0, "msg": "90%\r100%"})
    display.show_line({"rank": 0, "msg": "eval", "fields": {"event": "eval", "accuracy": 0.93}})


def test_a_terminal_keeps_only_the_last_state_of_a_bar(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr("sys.stdout", terminal)
    monkeypatch.setattr("sys.stderr", terminal)
    show_bar_and_json()
    lines = [line.rpartition("\r\x1b[K")[2] for line in terminal.getvalue().split("\n")]
    assert lines == ["[rank 0] 100%", '[rank 0] {"event": "eval", "accuracy": 0.93}', ""]
    assert "50%" in terminal.getvalue()
    assert "step 3" not in terminal.getvalue()


def test_a_file_gets_a_line_for_each_stored_state(capsys):
    show_bar_and_json()
    assert capsys.readouterr().out.splitlines()[:3] == ["[rank 0] 10%", "[rank 0] 50%", "[rank 0] 100%"]


def test_a_large_backlog_is_shown_before_the_next_attempt(make_run, write_log):
    folder = make_run("gpt2-0000aa")
    write_log(folder, 1, 0, ["x" * (1 << 20)] * 14)
    write_log(folder, 2, 0, ["restarted"])

    reader = RankLines(folder)
    steps = []
    while lines := list(reader.read_new_lines()):
        steps += [line["step"] for line in lines]
    assert steps == list(range(15))


@pytest.mark.parametrize("show", [Display.message, Display.say_once])
def test_a_quoted_error_does_not_control_the_terminal(show, capsys, monkeypatch):
    """The error of `torch.load` has bold words, and a headline cuts it off among them."""
    show(Display(), "UnpicklingError: two options, \x1b[1mdo those\x1b[2J …\n  hint: none")
    assert capsys.readouterr().err == "zrun: UnpicklingError: two options, do those\\x1b[2J …\n  hint: none\n"

    terminal = Terminal()
    monkeypatch.setattr("sys.stdout", terminal)
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    show(Display(), "\x1b[1mdo those …")
    assert "do those …\x1b[0m" in terminal.getvalue()
