"""The arguments that the commands for one job have in common."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import click

from zrun.cli.commands.job_choice import announce_choice
from zrun.cli.options import coordinator_option, job_argument, json_option
from zrun.client.lookup import find, find_training


def job_command(function: Callable[..., int]) -> click.Command:
    """Turn `function(target, ...)` into a command that takes JOB and --coordinator, and looks up that Target.

    A function with a parameter `as_json` also gets --json.

    A job may run a tool, such as a shell script, whose launches are jobs of their own. The id of the tool's job then
    stands for the launch that is running below it. With --json it does not, because a program that polls would take the
    end of that launch for the end of the tool.
    """
    return _make_command(function, follows_launch=True)


def whole_job_command(function: Callable[..., int]) -> click.Command:
    """Like `job_command`, but the id of a tool's job always means the whole command."""
    return _make_command(function, follows_launch=False)


def _make_command(function: Callable[..., int], *, follows_launch: bool) -> click.Command:
    @functools.wraps(function)
    def with_target(job: str | None, coordinator: str | None, **options: Any) -> int:
        look_up = find_training if follows_launch and not options.get("as_json") else find
        target = look_up(job, coordinator)
        announce_choice(job, target, coordinator)
        return function(target, **options)

    command = click.command()(job_argument(with_target))
    coordinator_option(command)
    # Add --json, unless the function has declared that option itself.
    if "as_json" in inspect.signature(function).parameters.keys() - {parameter.name for parameter in command.params}:
        json_option(command)
    return command
