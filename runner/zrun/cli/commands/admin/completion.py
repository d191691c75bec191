"""`zrun completion SHELL`: prints the completion script for commands, options and jobs."""

import click

from zrun.cli.options import json_option
from zrun.cli.output import console


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@json_option
def completion(shell: str, as_json: bool) -> int:
    """Print the completion script; for example `source <(zrun completion bash)`."""
    from click.shell_completion import get_completion_class

    from zrun.cli.main import cli

    completion_class = get_completion_class(shell)
    assert completion_class is not None
    script = completion_class(cli, {}, "zrun", "_ZRUN_COMPLETE").source()
    if as_json:
        console.put_json({"shell": shell, "script": script})
    else:
        console.put(script)
    return 0
