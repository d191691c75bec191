"""Formatting of `--help`."""

import re

import click
import pytest

from zrun.cli.commands.running.launch import launch
from zrun.cli.main import main


@pytest.mark.parametrize(("command", "examples"), [("plan", 2), ("drill", 2), ("render", 1)])
def test_each_example_has_its_own_line(command, examples, capsys):
    assert main([command, "--help"]) == 0
    shown = capsys.readouterr().out
    assert "\\b" not in shown
    assert "\b" not in shown
    assert shown.count(f"\n    zrun {command} ") == examples


def test_the_help_of_launch_lists_each_option_once_and_in_its_section(capsys):
    assert main(["launch", "--help"]) == 0
    shown = capsys.readouterr().out
    options = [option.opts[-1] for option in launch.params if isinstance(option, click.Option)]
    assert sorted(re.findall(r"^  (?:-\w, )?(--[\w-]+)", shown, re.MULTILINE)) == sorted([*options, "--help"])
    assert "--fresh" in shown.partition("Choose the run:")[2].partition("\n\n")[0]
