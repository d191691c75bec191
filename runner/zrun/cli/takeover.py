"""The takeover process: runs one launch of a user's command as a job.

When a command below zrun calls a launcher such as torchrun, a stand-in (worker/command/stand_in.py) writes the launch
to a file, REQUEST. It then runs `python -m zrun.cli.takeover REQUEST` in the launcher's directory and environment.

This process turns the launch into a job, with the settings of the whole command. It removes REQUEST once it has
accepted the launch. Otherwise the launcher starts the ranks itself. The exit code is that of the job.

The CommandContext describes the whole command. Its `job` is the id of the *host*, the job that runs the command, and is
empty if the command runs as a plain child. The command's processes share their state in the CommandFolder.
"""

import json
import os
import shlex
import signal
import socket
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from zrun.cli.commands.running import in_front, torchrun_form
from zrun.cli.commands.running.torchrun_form import Request
from zrun.cli.launcher import descriptors, task_job
from zrun.cli.main import report_errors
from zrun.cli.output import console
from zrun.cli.output.verdict import command_exit_status, find_fatal_incident, program_exit_status
from zrun.cli.takeover_request import read_launch
from zrun.client.lookup import Target
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.errors import Exit, SpecError, UsageError, ZrunError
from zrun.core.host.private_files import make_folder
from zrun.core.host.trust import read_own
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.credentials import mask_words
from zrun.core.strings.redact import Redactor
from zrun.core.strings.secret_references import reference_to, reveal_words
from zrun.core.task_files import join_records
from zrun.formats import set_ups
from zrun.launch import rendezvous
from zrun.launch.command_part import CommandPart
from zrun.launch.launch_record import FIRST_NODE
from zrun.spec.job import JobSpec
from zrun.spec.launchers.translation import RANK_ARGUMENTS
from zrun.spec.syntax.problem import Wrong

STOPS: Final = (Exit.STOPPED, Exit.TIMED_OUT, Exit.INTERRUPTED)
_UNCAUGHT_ERROR: Final = 1
"""Python's exit status after an exception."""


def main(request_file: Path) -> int:
    folder = CommandFolder(request_file.parent)
    context = folder.context()
    launch = Launch(**json.loads(read_own(request_file)))
    secrets = _take_secrets(launch, context)
    # The request file holds references in place of the secrets' values.
    launch = replace(launch, words=reveal_words(launch.words, secrets))
    context = replace(context, fields=context.fields | {"secrets": list(secrets)})
    forget_host(context)
    _pass_on_inheritance(launch)

    try:
        request = read_launch(launch, context)
    except (Wrong, SpecError, UsageError) as error:
        # If a hook inside the launcher will offer this launch once more, it is too early to warn.
        if not launch.is_offered_again:
            _warn_not_watched(launch, error, secrets)
        return Exit.WRONG_USE

    request_file.unlink()  # tells the stand-in that the launch is accepted
    if key := folder.find_training_key(request.spec.run[0]):
        request = _for_generated_script(request, key)
    run = _run_stage_of_task if launch.is_stage and launch.is_task else run_launch
    code = report_errors(lambda: run(launch, request, folder, context))
    if code in (*STOPS, Exit.PREEMPTED):
        _end_command(folder, context, code)
    # A *stage* is a training script that the command runs without a launcher, as in `python fit.py`. The command
    # expects Python's exit status from it.
    return _UNCAUGHT_ERROR if launch.is_stage and code == Exit.FAILED else code


def _take_secrets(launch: Launch, context: CommandContext) -> dict[str, str]:
    """Return the secrets that the command's job declares or the launch's words refer to, and export them."""
    secrets = {
        name: value
        for name, value in context.secret_values(env.snapshot()).items()
        if name in context.fields["secrets"] or any(reference_to(name) in word for word in launch.words)
    }
    env.set_or_unset(secrets)
    return secrets


def forget_host(context: CommandContext) -> None:
    """Drop the variables that would send this launch's flight recorder dumps to the host's run directory."""
    for name in env.FLIGHT_DUMP_FILES:
        if context.job and context.job in env.get(name):
            env.drop(name)


def _pass_on_inheritance(launch: Launch) -> None:
    """Give the job's processes the open files and ignored signals that the script would have had without zrun."""
    if launch.is_stage:
        descriptors.offer(launch.words)
    # Ignored signals, such as SIGHUP under nohup, are inherited unless a launcher in between has installed handlers.
    # `is_single` means that the launcher would have started one plain Python process.
    if launch.is_single or not launch.handles_signals:
        in_front.pass_on_ignored_signals()


def _for_generated_script(request: Request, key: str) -> Request:
    """Give the ranks their training's key, and drop `restart.args`, because such a script reads no arguments."""
    env.put(env.INHERITED, json.dumps({env.TRAINING_KEY: key}))
    spec = request.spec
    if spec.restart.args:
        console.say("zrun: warning: restart.args cannot reach this launch, so zrun resumes it without them", "yellow")
        spec = msgspec.structs.replace(spec, restart=msgspec.structs.replace(spec.restart, args=[]))
    return replace(request, spec=spec)


def _warn_not_watched(launch: Launch, error: Exception, secrets: dict[str, str]) -> None:
    why = "; ".join(problem.partition("\n")[0] for problem in getattr(error, "problems", ())) or str(error)
    redactor = Redactor(secrets.values())
    line = shlex.join(mask_words(map(redactor.text, launch.words)))
    console.say(f"zrun: warning: this launch is not watched ({redactor.redact_around_ellipses(why)}): {line}", "yellow")


def _end_command(folder: CommandFolder, context: CommandContext, code: int) -> None:
    """End the whole command, because this launch was stopped or preempted."""
    if context.job and code in STOPS:
        host = Target(context.job, context.name, RunFolder(Path(context.runs, context.job)))
        with suppress(ZrunError), host.client() as client:  # otherwise it ends as preempted
            client.send_command(context.job, "stop", {})
    folder.request_exit(code)
    # Pass SIGTERM on to the launches that run beside this one, without being ended by it ourselves.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    folder.relay_signal(signal.SIGTERM)


def _run_stage_of_task(launch: Launch, request: Request, folder: CommandFolder, context: CommandContext) -> int:
    """Run a line of one of srun's tasks. If it joins the other tasks, go on as a node of their job."""
    env.put(env.INHERITED, json.dumps({env.OUTER_COMMAND_DIR: str(folder.path)}))
    try:
        return run_launch(launch, request, folder, context)
    except task_job.TaskJoins as error:
        joins = error

    with ExitStack() as stack:
        env.set_or_unset(task_job.variables_for_node(joins, folder.path))
        task_job.discard(joins, stack)
        joined = _with_line_of(launch, Launch(**joins.request.launch), context)
        return run_launch(joined, read_launch(joined, context), folder, context)


def _with_line_of(stage: Launch, joined: Launch, context: CommandContext) -> Launch:
    """Return the joined launch as a resume will make it. The stage's rank does not know options such as `-u`."""
    from zrun.worker.command.tasks.resuming import command_key

    options = joined.words[: joined.words.index(joined.python)]
    return replace(
        joined,
        words=[*options, stage.python, *stage.words],
        python=stage.python,
        python_path=stage.python_path,
        command_key=command_key(context, stage.words, str(Path.cwd())) if joined.command_key else "",
    )


def run_launch(launch: Launch, request: Request, folder: CommandFolder, context: CommandContext) -> int:
    """Run the launch as a job, and return the exit code.

    A CommandPart ties the launch to the run that it had when the same command last ran. Suppose that a shell script
    launches two trainings, is preempted in the second, and is run again. The first launch is then skipped, and the
    second resumes its run.
    """
    # `node` is None in a job with a single node.
    with torchrun_form.claim_node(request) as node:
        part = CommandPart(request.spec, folder, context, _node_id(request, node), console.say)
        if request.spec.nodes_are_srun_tasks and part.is_first:
            part.run_listeners.append(partial(_record_join, launch, folder))
        part.activity = _describe(request.spec)
        # The first node announces the launch as it starts the job, and speaks for all tasks of an srun. Any other node
        # announces it here.
        if not (part.is_first or request.spec.nodes_are_srun_tasks):
            console.say(f"zrun: {part.activity}")
        if part.is_first and context.launch_warning:
            console.say(f"zrun: warning: {context.launch_warning}", "yellow")
        # Skip a launch that has already succeeded. The first node decides that, and the others learn it in `start`.
        if part.is_first and part.pass_over():
            return Exit.DONE
        # `start` chooses a new or an earlier run, and leaves its directory in `part.folder`.
        try:
            code = torchrun_form.start(replace(request, spec=part.spec), part.command(), node, part)
        except task_job.TaskJoins as joins:
            part.give_up_place(joins.folder)
            raise

    part.finish(code)  # records a success, so that the launch can be skipped next time
    if code and part.folder is not None and (fatal := find_fatal_incident(read_verdict(part.folder))):
        with suppress(OSError):
            folder.leave_cause(os.getppid(), fatal["rank"], fatal["headline"])
    if request.spec.is_stage and part.folder is not None and (status := program_exit_status(read_verdict(part.folder))):
        raise SystemExit(in_front.finish_host(part.folder, status))
    # `command_exit_status` is not 0 if the program itself has exited with a status of its choice.
    has_program_chosen_code = part.folder is not None and command_exit_status(read_verdict(part.folder))
    # If the program has only started further launches, those are the real runs, and `finish_host` removes this one.
    code = in_front.finish_host(part.folder, code) if node is None else code
    if has_program_chosen_code:
        # The status may happen to equal one of STOPS, for which `main` would end the whole command.
        raise SystemExit(code)
    return code


def _record_join(launch: Launch, command: CommandFolder, run: RunFolder) -> None:
    """Note in the run what its later starts must know of the way in which srun's tasks have joined."""
    if launch.has_begun:
        set_ups.record_end(run, 0, command.started_at(), time.time())
    with suppress(OSError):  # the tasks then join at their process group again
        if launch.command_key:
            make_folder(join_records(run))
            (join_records(run) / launch.command_key).touch(0o600)
    if env.get(env.TASK_JOB) and reads.exists(run.journal):
        console.say(f"zrun: the script runs again from its first line, because its tasks turn out to resume {run.job}")


def _describe(spec: JobSpec) -> str:
    # Leave out the `--local-rank` argument, which the launcher has added.
    typed = [word for word in spec.run if word not in RANK_ARGUMENTS]
    shown = console.one_line(shlex.join(mask_words(typed)), 100)
    if spec.is_stage:
        return f"running {shown} as a job, in case it trains"
    if spec.nodes_are_srun_tasks:
        return f"running {shown} as one job of {spec.nodes_max} tasks"
    ranks = "1 rank" if spec.nproc_per_node == 1 else f"{spec.nproc_per_node} ranks"
    return f"taking over the launch of {shown}, with {ranks} here"


def _node_id(request: Request, node: rendezvous.Node | None) -> str:
    """Return this node's name among those of the launch. A launch on one node has no rendezvous."""
    if request.node_rendezvous is None or node is None or node.hosts_coordinator:
        return FIRST_NODE
    return str(request.node_rendezvous.node_rank or env.get("SLURM_PROCID") or socket.gethostname())


if __name__ == "__main__":
    console.prepare_streams()
    sys.exit(report_errors(lambda: main(Path(sys.argv[1]))))
