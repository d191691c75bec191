"""`zrun [run] [OPTIONS] COMMAND`: runs a script with torchrun's options, or a whole command, without a job file.

launch/command_form.py chooses the `Form` in which the words are run. In this module, `pairs` are the options as typed,
including repeated ones, `options` has the final value of each, and `program` is the rest of the line.

The forms are:

    RANKS      zrun train.py            zrun takes torchrun's place, and each rank runs the script
    COMMAND    zrun python train.py     the command may train or launch, so it runs as the only rank of a job
    LAUNCHER   zrun torchrun train.py   the command runs as a plain child, and only its launches become jobs

The last two are *whole commands*, which zrun runs in front of. The module `in_front` has their helpers.

The parsers raise `Wrong` for invalid input, which `run` turns into a UsageError.
"""

import atexit
import signal
from dataclasses import replace
from pathlib import Path

import click
import msgspec

from zrun.cli.commands.running import child_command, in_front, torchrun_form
from zrun.cli.commands.running.launch import choose_runs_folder, warn_of_lost_runs
from zrun.cli.launcher import descriptors
from zrun.cli.launcher.task_job import TaskJoins
from zrun.cli.output import console
from zrun.client import unlisted_runs
from zrun.core import env
from zrun.core.errors import Exit, NotAllowedError, SpecError, UsageError
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.resume_advice import TYPED
from zrun.launch.code_copies import providing
from zrun.launch.command_form import Form, choose_form
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.signal_queue import exit_until_queued
from zrun.launch.start.unused_fields import Way, find_unused, find_unused_in_front
from zrun.launch.supervisor import slurm_job
from zrun.spec.job import JobSpec
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translation import Translation
from zrun.spec.secret_values import hide_credentials
from zrun.spec.syntax.problem import Wrong, quoted
from zrun.spec.write import to_yaml


class _Unparsed(click.Command):
    """Leaves all words in `ctx.args`, because click would also interpret the script's arguments."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.args = args
        return args


@click.command(cls=_Unparsed, options_metavar="[OPTIONS] COMMAND [ARGUMENTS]...")
@click.pass_context
def run(ctx: click.Context) -> int:
    """Run your training command, or a script with torchrun's options and PET_* variables.

    \b
      zrun bash scripts/train.sh
      zrun accelerate launch train.py
      zrun --nproc-per-node 8 train.py --lr 1e-4
      zrun --nnodes 2 --node-rank 0 --master-addr HOST --nproc-per-node 8 train.py

    Leave the word `run` out to have your command run as it is. After that word, zrun does not run a launcher such as
    torchrun, but translates its options, as in a job file.

    \b
    In addition to torchrun's options:
      --fresh         Start a new run, even if this command's last run was preempted or interrupted.
      --resume[=JOB]  Also resume a run that was stopped or has failed, or one with other arguments.
      --step N        With --resume=JOB: go back to the checkpoint of this step, as `zrun resume --step` does.
      --skip-batches FIRST-LAST  With --step: leave out the batches that these steps used.
      --allow-changed KEY  Resume even though KEY differs from the checkpoint; repeatable.
      --restart-args WORDS  Give the script these arguments when it restarts; may contain {checkpoint}, {dir}, {step}.
      --name NAME     Name the job. Its runs are then recognized by this name instead of by the command.
      --set a.b=c     Set a job file field; repeatable.
      --copy-code     Run in a copy of the project, so that later edits do not reach the job.
      --observe       Only report crashes and hangs; kill, restart, seed and save nothing.
      --capture-loop  Experimental: save and resume a plain loop with all its variables.
      --rank-prefix   Show the ranks' logs, each line with its rank, in place of their streams.
      --run-dir DIR   Parent of the run directories (default: ./runs).
      --dry-run       Print the equivalent job file and exit.
    """  # noqa: D301 - click needs the backspace character
    options: dict[str, str] = {}
    try:
        pairs, program = torchrun_form.parse(ctx.args)
        # `zrun train.py` also leads here, without the user having typed the word `run`.
        says_run = not ctx.meta.get("run is implied")
        form = choose_form(dict(pairs), program, env.snapshot(), says_run=says_run)
        # The PET_* variables of a whole command are meant for its own launcher.
        options = (torchrun.options_from_environment(env.snapshot()) if form is Form.RANKS else {}) | dict(pairs)
        if "help" in options:
            click.echo(ctx.get_help())
            return Exit.DONE

        # Keep the command line, so that the verdict can say how to repeat it.
        if typed := torchrun_form.describe_typed(pairs, program, says_run=says_run):
            options[TYPED] = typed
        return _run_command(form, options, pairs, program)
    except (Wrong, UsageError, SpecError, NotAllowedError) as error:
        # Under srun, the other nodes' tasks would wait for this one, so end the whole Slurm step.
        if (nodes := options.get("nnodes", "1")) != "1":
            atexit.register(slurm_job.terminate_other_tasks, nodes)  # after the message has been printed
        if isinstance(error, Wrong):
            raise UsageError(error.message, error.suggestion) from None
        raise


def read_request(
    form: Form, options: dict[str, str], pairs: list[tuple[str, str]], program: list[str]
) -> torchrun_form.Request:
    """Return the job for a parsed command line. Raises Wrong."""
    overrides = [value for name, value in pairs if name == "set"]
    # The Translation collects the job's fields. A whole command runs once, with the programs on the user's PATH.
    translation = Translation([], Path.cwd(), env.snapshot(), once_per_node=form is Form.COMMAND)
    translation.uses_shell_path = translation.once_per_node
    if form is not Form.LAUNCHER:
        return torchrun_form.read_command(options, overrides, program, translation)
    # `read_command` would translate the launcher, which must run as it is. So read zrun's options with a dummy
    # program, and then put the real command in its place.
    request = torchrun_form.read_command(options, overrides, ["-m", "zrun.worker"], translation)
    return replace(request, spec=in_front.with_command(request.spec, program, options.get("name")))


def _run_command(form: Form, options: dict[str, str], pairs: list[tuple[str, str]], program: list[str]) -> int:
    """Build the job, run it in its form, and return the exit status."""
    if "fresh" in options and "resume" in options:
        raise Wrong("--fresh contradicts --resume", "keep one of the two")
    if unlisted_runs.is_path(options.get("resume", "")):
        entry = unlisted_runs.find_by_path(options["resume"])
        options = options | {"resume": entry.job, "run-dir": str(entry.folder.parent)}
    step = _read_step(options)
    if form is Form.COMMAND and "dry-run" not in options:
        # The rank is no child of this process, but must inherit its open descriptors and ignored signals.
        descriptors.offer(program)
        in_front.pass_on_ignored_signals()

    request = read_request(form, options, pairs, program)
    _warn_of_unused_fields(form, request.spec, pairs)
    if "dry-run" in options:
        console.put_document(to_yaml(hide_credentials(request.spec)[0]).rstrip())
        return Exit.DONE

    run_dir = Path(options["run-dir"]) if "run-dir" in options else None
    runs_dir = choose_runs_folder(Path.cwd(), run_dir, request.spec, options.get("resume"))
    warn_of_lost_runs(runs_dir, is_chosen=run_dir is not None)
    allowed_changes = [value for name, value in pairs if name == "allow-changed"]
    spec = msgspec.structs.replace(request.spec, allow_changed=allowed_changes)

    # Inside a Slurm step, srun has started this command as one of its tasks.
    if form is Form.COMMAND and spec.torchrun is not None and slurm_job.step():
        spec = msgspec.structs.replace(spec, torchrun=msgspec.structs.replace(spec.torchrun, is_task=True))
    command = Command(
        runs_dir,
        spec,
        slurm_job.from_env(),
        named="name" in options,
        fresh="fresh" in options,
        resume=options.get("resume"),
        step=step,
        skip_batches=options.get("skip-batches"),
        say=console.say,
    )
    if form is Form.LAUNCHER:
        return child_command.run_launcher(providing.for_new_run(spec, runs_dir, command), runs_dir)

    try:
        return _run_job(form, replace(request, spec=spec), command)
    except TaskJoins as error:
        joins = error

    exit_until_queued((signal.SIGTERM, *WARNINGS))  # between the task's two jobs, there is nothing to save
    from zrun.cli.joined_task import run_joined_task

    return run_joined_task(joins, spec)


def _run_job(form: Form, request: torchrun_form.Request, command: Command) -> int:
    """Start the job, or this node's part of it, and return the exit status once it has ended."""
    observer = RunObserver()  # learns which run directory the launch has chosen
    # In a job with several nodes, this reserves a name for ours. Otherwise `node` is None.
    with torchrun_form.claim_node(request) as node:
        # If the command only starts launchers, --resume is meant for their jobs, and is dropped from this one.
        command = in_front.leave_resume_to_launches(command)
        job_exit_code = torchrun_form.start(request, command, node, observer)

    own_exit_code = job_exit_code
    if node is None:
        # If the job has only started launchers, this removes its run, and returns the command's own status.
        own_exit_code = in_front.finish_host(observer.folder, job_exit_code)
    # Die of SIGINT as the command would have, so that a shell loop around it ends too.
    if form is Form.COMMAND and job_exit_code == own_exit_code == Exit.INTERRUPTED:
        child_command.die_of_interrupt()
    return own_exit_code


def _warn_of_unused_fields(form: Form, spec: JobSpec, pairs: list[tuple[str, str]]) -> None:
    """Warn of job fields that have no effect in this form, if the user has given any with --set."""
    fields = [value.partition("=")[0].strip().replace("-", "_") for name, value in pairs if name == "set"]
    if not fields:
        return

    if form is Form.LAUNCHER:
        warnings = find_unused_in_front(fields)
    else:
        warnings = find_unused(spec, Way.LOCAL if spec.nodes_max == 1 else Way.GIVEN_NODES)
    for text in warnings:
        console.say(f"zrun: warning: {text}", "yellow")


def _read_step(options: dict[str, str]) -> int | None:
    """Return the value of --step, if any. Raises Wrong if it does not fit the other options."""
    if "step" not in options:
        if "skip-batches" in options:
            raise Wrong("--skip-batches needs --step", "name the checkpoint from before those batches")
        return None
    if not options.get("resume"):
        raise Wrong("--step needs --resume=JOB", "`zrun ls` lists the runs")
    if not (options["step"].isascii() and options["step"].isdecimal()):
        raise Wrong(f"--step is {quoted(options['step'])}", "give the number of a checkpoint's step")
    return int(options["step"])
