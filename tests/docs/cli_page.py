"""The manual's page of commands, from their help. `python -m tests.docs.cli_page` prints docs/reference/cli.md."""

import inspect
import textwrap

import click

from zrun.cli.commands.table import ALIASES, GROUPS

HEAD = """\
# Command line

<!-- Generated from the commands' help by `python -m tests.docs.cli_page`. -->

[`zrun launch`](#zrun-launch) runs a job file. [In front of your command](your-command.md) and [in place of torchrun](your-command.md#in-place-of-torchrun), zrun takes the options of [`zrun run`](#zrun-run).

Unless its section shows a usage, a subcommand takes one optional `JOB`. That is a job's id, a unique prefix of an id, the path of a run directory, or a name, which stands for the newest job of that name. The default is your newest job, which the subcommand names on stderr if several jobs are live. zrun also [searches `./runs`](run-directory.md#finding-a-run).
`DIR` is a checkpoint directory or its URL.
A duration is written [as in a job file](job-yaml.md), such as `90s` or `'90 min'`. `--since` and `--older-than` refuse Slurm's forms, such as `14:30:00`.

| Shared option | Meaning | Subcommands |
|---|---|---|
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

SHARED = {
    "--json": "Print machine-readable output.",
    "--coordinator": "Address the [cluster](cluster.md) at this URL, with the token from the "
    "[environment](environment.md#commands-and-services).",
    "--set": (
        "Set a field of [job.yaml](job-yaml.md), as `a.b=c`. For `doctor`, it applies to the jobs of `--gpu`. "
        "`resume` takes only `data.max_quarantined`."
    ),
    "--env": "Set a variable, as `K=V`, or copy `K` from this shell. The short form is `-e`.",
}
TORCHRUN_OPTIONS = """\
These options of torchrun set [job fields](job-yaml.md):

| Option | Meaning |
|---|---|
| `--max-restarts N` | Restart at most N times without progress, or never with 0. Above 0, the job also [asks for restarts](faults.md#asking-for-restarts). Sets `restart.max_restarts`. |
| `--nnodes N` | The number of nodes, or MIN:MAX. Sets `nodes`. |
| `--nproc-per-node N` | The number of ranks on each node (default: 1). Sets `nproc_per_node`. |
| `--numa-binding MODE` | Bind each rank to the CPUs near its GPU. Sets `numa_binding`. |
| `--shutdown-timeout SECONDS` | The time that a stopping job has to save and exit. Sets `stop_grace`. |"""
"""`zrun run` extends torchrun's parser, and its help lists only zrun's own options."""
DETAILS = {
    "status": "inspecting.md#status",
    "dashboard": "inspecting.md#dashboard",
    "doctor": "doctor.md",
    "drill": "resume-checks.md#fault-drills",
    "profile": "slowness.md#profiling",
    "metrics": "inspecting.md#metrics",
    "describe": "frameworks.md#attributes",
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


def leaf_commands(name, command):
    """Yield the full name of each command that can be run, with the command."""
    if not isinstance(command, click.Group):
        yield name, command
        return
    context = click.Context(command)
    for child in command.list_commands(context):
        yield from leaf_commands(f"{name} {child}", command.get_command(context, child))


def shown_options(command):
    return [option for option in command.params if isinstance(option, click.Option) and not option.hidden]


def format_shared_option(flag, commands):
    """Name the commands that take the option, or the others if those are few."""
    takers = []
    others = []
    for name, command in commands.items():
        if any(flag in option.opts for option in shown_options(command)):
            takers.append(f"`{name}`")
        else:
            others.append(f"`{name}`")

    names = ", ".join(takers)
    if 2 * len(others) < len(takers):
        names = f"All but {', '.join(others)}"
    return f"| `{flag}` | {SHARED[flag]} | {names} |"


def format_command(name, command):
    """Yield the blocks of a command's section."""
    context = click.Context(command)
    yield f"### zrun {name}"
    arguments = command.collect_usage_pieces(context)[1:]  # the first piece is always [OPTIONS]
    if arguments != ["[JOB]"]:
        yield f"`{' '.join(['zrun', name, *arguments])}`"
    yield from map(format_paragraph, inspect.cleandoc(command.help).split("\n\n"))

    own_options = [option for option in shown_options(command) if SHARED.keys().isdisjoint(option.opts)]
    if own_options:
        rows = [format_option(option, context) for option in own_options]
        yield "\n".join(["| Option | Meaning |", "|---|---|", *rows])

    if name == "run":
        yield TORCHRUN_OPTIONS
    if aliases := [f"`zrun {alias}`" for alias, meant in ALIASES.items() if meant == name]:
        yield f"Other names: {', '.join(aliases)}."
    if name in DETAILS:
        links = (f"[{link.partition('#')[0]}]({link})" for link in DETAILS[name].split())
        yield f"Details: {', '.join(links)}."


def format_page():
    commands = {}
    sections = []
    for title, entries in GROUPS.items():
        sections.append(f"## {title}")
        for first_word, entry in entries.items():
            for name, command in leaf_commands(first_word, entry.load()):
                commands[name] = command
                sections += format_command(name, command)

    shared_rows = "\n".join(format_shared_option(flag, commands) for flag in SHARED)
    return "\n\n".join([HEAD + shared_rows, *sections, EXIT_CODES])


if __name__ == "__main__":
    print(format_page(), end="")
