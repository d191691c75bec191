"""The manual's page of commands, from their help. `python -m tests.docs.cli_page` prints docs/reference/cli.md."""

import inspect
import textwrap

import click

from zrun.cli.commands.table import ALIASES, GROUPS

HEAD = """\
# Command line

<!-- Generated from the commands' help by `python -m tests.docs.cli_page`. -->

To run a training, put `zrun` [in front of your command](your-command.md), or use it [in place of torchrun](torchrun.md).
Both forms take the options of [`zrun run`](#zrun-run). This page lists every subcommand, as `zrun SUBCOMMAND --help` describes it.

The subcommands share these arguments and options:

| Argument | Meaning |
|---|---|
| `JOB` | A job's id, a unique prefix of an id, or a name, which stands for the newest job of that name. The default is your newest job. |
| `DIR` | For `zrun ckpt`, a checkpoint directory or its URL |
| `--json` | Print machine-readable output. |
| `--coordinator URL` | Address a [cluster](cluster.md), with the token from the [environment](environment.md#commands-and-services). |
| `--set a.b=c` | Set a field of [job.yaml](job-yaml.md). |
"""

EXIT_CODES = """\
## Exit codes

| Code | Meaning |
|---|---|
| 0 | The subcommand has succeeded, or the job has SUCCEEDED. |
| 1 | zrun itself has failed, or `doctor`, `drill` or `ckpt verify` has found a problem. |
| 2 | The usage, the job file or the environment is invalid. |
| 3 | The coordinator is unreachable. |
| 4 | The token is missing or wrong, or lacks the scope. |
| 100 | The job has FAILED. `verdict.json` has the script's own exit code or signal. |
| 101 | The `--timeout` of `zrun wait` or `zrun save` has expired. |
| 102 | The job, attempt, rank or incident does not exist. |
| 103 | The job was STOPPED. |
| 104 | The job has run out of time: it reached `max_duration`, or [Slurm's time limit twice without a step](slurm.md#with-a-job-file). |
| 105 | The job was PREEMPTED, and should be requeued. |
| 130 | Ctrl-C has interrupted zrun. |

[In front of a command](your-command.md#exit-status), zrun exits with the status that the command has chosen.

`zrun agent --respawn` exits with 70 when it gives up on an agent that keeps crashing.
"""

SHARED = ("--json", "--coordinator")
DETAILS = {
    "status": "inspecting.md#status",
    "dashboard": "inspecting.md#dashboard",
    "doctor": "doctor.md",
    "drill": "drill.md",
    "profile": "slowness.md#profiling",
    "metrics": "inspecting.md#metrics",
    "describe": "attributes.md",
    "batches": "bad-data.md#bad-batches",
    "debug": "inspecting.md#debugging",
    "bundle": "troubleshooting.md#reporting-a-bug",
    "run": "your-command.md#how-zrun-reads-a-command-line",
    "resume": "checkpoints.md#resume",
    "ckpt export": "checkpoints.md#export",
    "ckpt import": "checkpoints.md#import",
    "rm": "run-directory.md#deleting-runs",
    "clean": "run-directory.md#deleting-runs",
    "launch": "job-files.md",
    "init": "job-files.md",
    "plan": "plan.md",
    "render": "slurm.md#with-a-job-file kubernetes.md#jobs-from-a-job-file",
    "coordinator": "cluster.md#as-a-service",
    "agent": "cluster.md#as-a-service",
    "token": "security.md#tokens",
}


def format_paragraph(text):
    """click keeps the lines of a paragraph that begins with a backspace character."""
    if text.startswith("\b"):
        lines = textwrap.dedent(text.removeprefix("\b\n"))
        return f"```text\n{lines}\n```"
    return " ".join(text.split())


def format_option(option, context):
    spelling, meaning = option.get_help_record(context)
    cells = f"`{spelling.replace('INTEGER RANGE', 'N')}`", " ".join(meaning.split())
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def format_command(name, command):
    """Yield the blocks of a command's section, or of the sections of a group's commands."""
    context = click.Context(command)
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from format_command(f"{name} {child}", command.get_command(context, child))
        return
    yield f"### zrun {name}"
    yield f"```text\nzrun {name} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield from map(format_paragraph, inspect.cleandoc(command.help).split("\n\n"))
    options = [one for one in command.params if isinstance(one, click.Option) and not one.hidden]
    if own := [format_option(one, context) for one in options if one.opts[0] not in SHARED]:
        yield "\n".join(["| Option | Meaning |", "|---|---|", *own])
    notes = []
    if shared := [f"`{one.opts[0]}`" for one in options if one.opts[0] in SHARED]:
        notes.append(f"Shared options: {', '.join(shared)}.")
    if aliases := [f"`zrun {alias}`" for alias, meant in ALIASES.items() if meant == name]:
        notes.append(f"Other names: {', '.join(aliases)}.")
    if name in DETAILS:
        links = (f"[{link.partition('#')[0]}]({link})" for link in DETAILS[name].split())
        notes.append(f"Details: {', '.join(links)}.")
    if notes:
        yield " ".join(notes)


def format_page():
    blocks = [HEAD.rstrip()]
    for title, entries in GROUPS.items():
        blocks.append(f"## {title}")
        for name, entry in entries.items():
            blocks += format_command(name, entry.load())
    return "\n\n".join([*blocks, EXIT_CODES])


if __name__ == "__main__":
    print(format_page(), end="")
