"""Entry point of `zrun`: dispatches to a subcommand and turns errors into messages and exit codes.

Subcommands are imported on demand, so that light ones such as `zrun status` start quickly.
"""

import difflib
import os
import shutil
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from zrun.cli.commands.table import ALIASES, COMMANDS, GROUPS
from zrun.cli.output import console
from zrun.cli.task_exit import record_exit
from zrun.core import env, stdio, support
from zrun.core.errors import Exit, SpecError, UsageError, ZrunError
from zrun.core.interpreters import is_installed_apart, own_command, training_folders

_STARTING_COMMANDS: Final = frozenset({"run", "launch", "resume", "agent", "coordinator", "doctor", "drill"})
"""Only these check zrun's dependencies, which takes too long for the light commands."""


class LazyCommands(click.Group):
    """A group whose members are named in a table and imported on first use."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # `zrun train.py` is short for `zrun run train.py`. click sets `resilient_parsing` during shell completion.
        if args and not ctx.resilient_parsing and _starts_job(args[0]):
            args = ["run", *args]
            ctx.meta["run is implied"] = True
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 - click's signature
        entry = COMMANDS.get(ALIASES.get(cmd_name, cmd_name))
        return entry.load() if entry else None

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        if not ctx.resilient_parsing and args[0] not in (*COMMANDS, *ALIASES):
            similar_names = difflib.get_close_matches(args[0], [*COMMANDS, *ALIASES], 1)
            hint = f"did you mean `zrun {similar_names[0]}`?" if similar_names else "`zrun --help` lists the commands"
            raise UsageError(f"{args[0]!r} is not a command of zrun, a file or a program on the PATH", hint)
        # This comes before the command's imports, which an old dependency may break.
        is_child_of_launch = args[1:2] == ["--embedded"]  # the launch has checked already
        if not (ctx.resilient_parsing or is_child_of_launch) and ALIASES.get(args[0], args[0]) in _STARTING_COMMANDS:
            from zrun.cli.dependencies import describe_downgrades

            if downgrades := describe_downgrades():
                console.say(f"zrun: warning: {downgrades}")
        return super().resolve_command(ctx, args)

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_usage(ctx.command_path, "SUBCOMMAND [ARGS]...")
        formatter.write_usage(ctx.command_path, "[OPTIONS] COMMAND [ARGS]...", prefix="   or: ")

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # click's order would put --version and --help above the subcommands.
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002 - click's signature
        widest = max(map(len, COMMANDS))
        for title, entries in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(widest), entry.help) for name, entry in entries.items()])


def _starts_job(word: str) -> bool:
    """Whether the first argument is an option, a script or a program, and not zrun's command or a misspelled one."""
    if word in (*COMMANDS, *ALIASES, "-h", "--help", "--version", "--"):
        return False
    # An option, a path such as `train.py`, or an assignment such as `NCCL_DEBUG=INFO`.
    if word.startswith("-") or set(word) & set("./="):
        return True
    # These variables stand for torchrun's --module and --no-python, with which the word need not be a file.
    if env.get("PET_MODULE") or env.get("PET_NO_PYTHON"):
        return True
    if os.path.isfile(word):  # noqa: PTH113 - never raises
        return True

    program = shutil.which(word, path=os.pathsep.join([*training_folders(), *os.get_exec_path()]))
    is_system_program = program is not None and program.startswith(("/bin/", "/usr/bin/", "/sbin/", "/usr/sbin/"))
    # `zrun stat` more likely means `zrun status` than a training with /usr/bin/stat.
    is_typo = is_system_program and bool(difflib.get_close_matches(word, [*COMMANDS, *ALIASES], cutoff=0.8))
    return program is not None and not is_typo


def _version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        from zrun.core.commit import describe_version

        click.echo(f"zrun {describe_version()}")
        ctx.exit()


@click.group(
    cls=LazyCommands,
    invoke_without_command=True,
    epilog=(
        "A subcommand applies to your newest job, unless you give a job's id, a unique prefix of one, a name, or a "
        "run's path.\n\n"
        "--json prints one JSON value. `logs`, `events` and `status --watch` print one JSON object per line."
    ),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_version,
    help="Print the version and commit.",
)
@click.pass_context
def cli(ctx: click.Context) -> None:
    """Run a training. zrun reports crashes and hangs, and restarts and resumes the job.

    \b
      zrun launch job.yaml
      zrun launch --observe job.yaml   # only report; a safe first try
      zrun launch --resume job.yaml    # continue after a stop or a failure

    Or put zrun in front of your command; `zrun run --help` has the options.

    \b
      zrun torchrun --nproc-per-node 8 train.py
      zrun bash train.sh
    """  # noqa: D301 - click needs the backspace character
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())
    # These commands work on this machine itself, so zrun must support its operating system.
    elif ctx.invoked_subcommand in {"agent", "doctor", "drill"} and (problem := support.os_problem()):
        raise UsageError(problem)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code (see zrun.core.errors.Exit)."""
    if problem := support.command_line_problem():
        return _report_error(UsageError(problem))
    # If zrun has an environment of its own, as under pipx, PYTHONPATH is meant for the training's Python and could
    # shadow zrun's packages. So start again in an interpreter that ignores it. A caller that passes `arguments`, such
    # as a test, keeps its process.
    if arguments is None and env.get("PYTHONPATH") and is_installed_apart() and not sys.flags.ignore_environment:
        os.execv(sys.executable, [*own_command("zrun.cli.main"), *sys.argv[1:]])  # noqa: S606 - this command again
    from zrun.launch.supervisor import pid1  # needs POSIX signals

    def run_command() -> int:
        return report_errors(lambda: cli.main(arguments, prog_name="zrun", standalone_mode=False))

    console.prepare_streams()
    try:
        # `guard` runs the command in a child if this is process 1 of a container. `record_exit` acts only in a Slurm
        # step, where it leaves the exit code in a file.
        return pid1.guard(lambda: record_exit(run_command))
    finally:
        stdio.silence_broken()


def report_errors(work: Callable[[], Any]) -> int:
    """Return the exit code of `work`. If it raises an error, print that, and return the code for it."""
    try:
        return int(work() or 0)
    except ZrunError as error:
        return _report_error(error)
    except click.ClickException as error:
        with suppress(BrokenPipeError):
            error.show()
        return Exit.WRONG_USE
    except (click.Abort, KeyboardInterrupt):
        return Exit.INTERRUPTED
    except SystemExit:
        # click raises SystemExit on a broken pipe (`zrun logs | head`), which is not an error.
        if not hasattr(sys.stdout, "wrapped"):  # click wraps stdout after a broken pipe
            raise
        return Exit.DONE
    except OSError as error:
        if _is_working_directory_gone():
            return _report_error(UsageError("the current directory was removed", "cd to an existing directory"))
        where = f"{str(error.filename)[:200]}: " if error.filename else ""
        console.say(f"zrun: {where}{error.strerror or error}")
        return Exit.OWN_FAILURE
    except Exception:  # any exception that gets this far is a bug
        traceback.print_exc()
        print("zrun: this is a bug in zrun, not in your job; please report it with the lines above", file=sys.stderr)
        return Exit.OWN_FAILURE


def _is_working_directory_gone() -> bool:
    try:
        os.getcwd()  # noqa: PTH109 - the question is whether there is one
    except FileNotFoundError:
        return True
    return False


def _report_error(error: ZrunError) -> int:
    if isinstance(error, SpecError) and error.problems:
        for problem in error.problems:
            console.say(problem)
    console.say(f"zrun: {error}")
    if error.hint:
        console.say(f"  {error.hint}")
    return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
