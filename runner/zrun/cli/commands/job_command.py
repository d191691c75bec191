"""The arguments that the commands for one job have in common."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import click

from zrun.cli.options import coordinator_option, job_argument, json_option
from zrun.client.lookup import find


def job_command(function: Callable[..., int]) -> click.Command:
    """Make a command that passes the Target of JOB and --coordinator first. A parameter `as_json` gets --json."""

    @functools.wraps(function)
    def with_target(job: str | None, coordinator: str | None, **options: Any) -> int:
        return function(find(job, coordinator), **options)

    command = click.command()(job_argument(with_target))
    coordinator_option(command)
    if "as_json" in inspect.signature(function).parameters.keys() - {one.name for one in command.params}:
        json_option(command)
    return command
