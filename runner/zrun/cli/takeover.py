"""The takeover process: runs one launch of a user's command as a job. A launcher's stand-in starts it.

Run as `python -m zrun.cli.takeover REQUEST`, in the launcher's directory and environment. It removes REQUEST once it
has accepted the launch. Otherwise the launcher starts the ranks itself. The exit code is that of the job.
"""

import json
import shlex
import signal
import socket
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from zrun.cli.commands.running import in_front, torchrun_form
from zrun.cli.commands.running.torchrun_form import Request
from zrun.cli.main import report_errors
from zrun.cli.output import console
from zrun.client.lookup import Target, read_json
from zrun.core import env
from zrun.core.errors import Exit, SpecError, UsageError, ZrunError
from zrun.core.ids import to_job_name
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.launch import command_record, finished_launches, launch_record, rendezvous, runs
from zrun.launch.finished_launches import EarlierLaunch
from zrun.launch.launch_record import Kind, LaunchRecord
from zrun.launch.observer import RunObserver
from zrun.launch.same_command import Command
from zrun.launch.supervisor import slurm_job
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translation import Translation
from zrun.spec.problem import Wrong

_STOPS: Final = (Exit.STOPPED, Exit.TIMED_OUT, Exit.INTERRUPTED)
_RANK_PATH: Final = "/rank-path"


def main(request_file: Path) -> int:
    folder = CommandFolder(request_file.parent)
    context = folder.context()
    launch = Launch(**json.loads(request_file.read_text()))
    _forget_host(context)
    try:
        request = _read_launch(launch, context)
    except (Wrong, SpecError, UsageError) as error:
        why = "; ".join(problem.partition("\n")[0] for problem in getattr(error, "problems", ())) or str(error)
        if "--help" not in launch.words and "-h" not in launch.words:
            console.say(f"zrun: warning: this launch is not watched ({why}): {shlex.join(launch.words)}", "yellow")
        return Exit.WRONG_USE
    request_file.unlink()
    code = report_errors(lambda: _run(request, folder, context))
    if code in (*_STOPS, Exit.PREEMPTED):
        _end_command(folder, context, code)
    return code


def _forget_host(context: CommandContext) -> None:
    """Drop the variables that point into the job that holds the command."""
    for name in env.FLIGHT_DUMP_FILES:
        if context.job and context.job in env.get(name):
            env.drop(name)


def _end_command(folder: CommandFolder, context: CommandContext, code: int) -> None:
    if context.job and code in _STOPS:
        host = Target(context.job, context.name, RunFolder(Path(context.runs, context.job)))
        with suppress(ZrunError), host.client() as client:  # otherwise it ends as preempted
            client.send_command(context.job, "stop", {})
    folder.end(code)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    folder.relay(signal.SIGTERM)  # launches that run beside this one


def _read_launch(launch: Launch, context: CommandContext) -> Request:
    """Return the job that does what the launcher would have done. Raises Wrong, SpecError or UsageError."""
    variables = {name: value for name, value in env.snapshot().items() if name != "PYTHON_EXEC"}
    command = Translation([], Path.cwd(), variables, once_per_node=launch.is_single)
    if launch.python != sys.executable:
        command.environment = variables | {"PYTHON_EXEC": launch.python}
    python_path = ":".join(entry for entry in launch.python_path.split(":") if not entry.endswith(_RANK_PATH))
    if python_path != env.get("PYTHONPATH"):
        command.set("env.PYTHONPATH", python_path)
    if launch.is_single:
        options, program = {}, ["python", *launch.words]
    else:
        pairs, program = torchrun.PARSER.parse(launch.words)
        options = _launchers_options(torchrun.options_from_environment(variables) | dict(pairs), context)
    if "no-python" in options and program[:1] == [launch.python]:
        program[0] = "python"
    if "rank-prefix" in context.options or context.fields["secrets"]:
        options["rank-prefix"] = "1"
    request = torchrun_form.read_command(options, [], program, command)
    return replace(request, spec=_inherit(request.spec, context.fields))


def _launchers_options(options: dict[str, str], context: CommandContext) -> dict[str, str]:
    """Drop what tools pass by habit. In a job with several nodes, the job decides how they meet."""
    options = {name: value for name, value in options.items() if name not in ("monitor-interval", "start-method")}
    if options.get("max-restarts") == "0":  # torchrun's default, which would turn off zrun's restarts
        del options["max-restarts"]
    if (nodes := context.nodes) is None:
        return options
    kept = {name: value for name, value in options.items() if name not in (*torchrun.RENDEZVOUS, "standalone")}
    place = {"nnodes": nodes.count, "node-rank": nodes.rank, "master-addr": nodes.address, "master-port": nodes.port}
    return kept | {name: str(value) for name, value in place.items()}


def _inherit(spec: JobSpec, fields: dict[str, Any]) -> JobSpec:
    """Apply the settings in which the command's job differs from the defaults."""
    defaults = spec_to_dict(JobSpec(spec.name, spec.run))
    merged = spec_to_dict(spec)
    for name, value in fields.items():
        if isinstance(value, dict):
            merged[name] |= {key: inner for key, inner in value.items() if inner != defaults[name][key]}
        elif value != defaults[name]:
            merged[name] = value
    return spec_from_dict(merged)


def _run(request: Request, folder: CommandFolder, context: CommandContext) -> int:
    record = _describe(request.spec, folder, context)
    spec = _name(request.spec, record, folder, context)
    ranks = "1 rank" if spec.nproc_per_node == 1 else f"{spec.nproc_per_node} ranks"
    console.say(f"zrun: taking over the launch of {console.one_line(shlex.join(spec.run), 100)}, with {ranks} here")
    with torchrun_form.claim_node(request) as node:
        part = _Part(spec, record, folder, context, _node_id(request, node))
        if part.is_first and part.pass_over():
            return Exit.DONE
        code = torchrun_form.start(replace(request, spec=spec), part.command(), node, part)
    part.finish(code)
    return in_front.finish_host(part.folder, code) if node is None else code


def _describe(spec: JobSpec, folder: CommandFolder, context: CommandContext) -> LaunchRecord:
    since = folder.started_at()
    allocation = env.get("SLURM_JOB_ID")
    if context.is_job_file:
        command: object = context.job
    else:
        command = [context.options.get("name") or context.words, context.workdir]
    own = launch_record.digest(spec.run)
    earlier = folder.note("launches", own)
    identity = launch_record.digest([command, command_record.which_copy(spec, env.snapshot())])
    return LaunchRecord(
        command=identity,
        command_files=launch_record.digest_files(context.words, Path(context.workdir)),
        words=launch_record.describe(spec.run, since, allocation),
        number=len(earlier),
        repetition=earlier.count(own),
        key=launch_record.digest([identity, own, earlier.count(own)]),
        changing_variables=sorted(launch_record.changing_variables(env.snapshot(), since, allocation)),
    )


def _name(spec: JobSpec, record: LaunchRecord, folder: CommandFolder, context: CommandContext) -> JobSpec:
    """Name the job after its script, and give it its own place in a `checkpoint.dir` that launches would share."""
    script = spec.name if record.words[0].kind is Kind.FIXED else "launch"
    is_named = "name" in context.options
    if context.job or is_named:
        script = f"{context.name}-{'ranks' if script == context.name else script}"
    count = folder.note("names", script).count(script)
    unique = to_job_name(f"{script}-{count + 1}" if count else script)
    checkpoint = spec.checkpoint
    if checkpoint.dir.startswith("/") or "://" in checkpoint.dir:
        checkpoint = msgspec.structs.replace(checkpoint, dir=f"{checkpoint.dir.rstrip('/')}/{unique}")
    return msgspec.structs.replace(spec, name=unique if is_named else to_job_name(script), checkpoint=checkpoint)


def _node_id(request: Request, node: rendezvous.Node | None) -> str:
    if request.meeting is None or node is None or node.first:
        return "first"
    return str(request.meeting.node_rank or env.get("SLURM_PROCID") or socket.gethostname())


class _Part(RunObserver):
    """One launch as a part of its command, on one node. It finds its earlier runs, and keeps its record up to date."""

    def __init__(
        self, spec: JobSpec, record: LaunchRecord, folder: CommandFolder, context: CommandContext, node: str
    ) -> None:
        self._spec = spec
        self._command_folder = folder
        self._context = context
        self._node = node
        self.is_first = node == "first"
        found = finished_launches.find_earlier(runs.find_runs(Path(context.runs), spec.name), record, node)
        self._same = [one for one in found if record.is_same_launch(one.record)]
        self._others = [one for one in found if one.record.number == record.number and one not in self._same]
        if self._same:
            earlier = self._same[0].record
            record = msgspec.structs.replace(record, key=earlier.key, changing_variables=earlier.changing_variables)
        self._record = record
        slurm = slurm_job.from_env()
        self._command = Command(
            Path(context.runs),
            spec,
            slurm,
            named="name" in context.options,
            fresh="fresh" in context.options,
            key=record.key,
            say=console.say,
            changing_variables=tuple(record.changing_variables),
        )
        self._last = next((one for one in self._same if self._command.has_launched(one.folder)), None)

    def pass_over(self) -> bool:
        """On the first node, decide whether an earlier run's results stand for this launch, and say so."""
        last = self._last
        if last is None or last.state != JobState.SUCCEEDED or not self._continues(last):
            return False
        if not self._record.has_same_results(last.record):
            obstacle = "it now names another place"
        elif self._command_folder.notes("trained"):
            obstacle = "an earlier launch has run again"
        else:
            obstacle = last.obstacle()
        if obstacle:
            console.say(f"zrun: {last.folder.job} had finished this launch, but {obstacle}; running it again")
            return False
        last.note_pass()
        self._note_passed(last)
        return True

    def _continues(self, last: EarlierLaunch) -> bool:
        slurm = self._command.slurm
        before = runs.read_slurm_job(last.folder)
        if slurm is not None and before is not None and slurm.requeued_since(before):
            return True
        options = self._context.options
        return "fresh" not in options and last.is_of_unfinished_command(resume_asked="resume" in options)

    def is_passed_over(self) -> bool:
        for earlier in self._same:
            if (passes := earlier.count_passes()) > earlier.record.passes_seen:
                msgspec.structs.replace(earlier.record, passes_seen=passes).write(earlier.path)
                self._note_passed(earlier)
                return True
        return False

    def _note_passed(self, earlier: EarlierLaunch) -> None:
        self._open(earlier.path)
        console.say(f"zrun: passing over this launch: {earlier.folder.job} has finished it, and its files are there")

    def command(self) -> Command:
        """Return the command that chooses this launch's run. `--resume` applies only to an unfinished one."""
        resume = self._context.options.get("resume")
        asked = RunFolder(Path(self._context.runs, resume)) if resume else None
        last = self._last or next(iter(self._same), None)
        is_finished = last is not None and last.state == JobState.SUCCEEDED
        if asked and not is_finished and read_json(asked.spec_json).get("name") == self._spec.name:
            if not self._command_folder.note("resumed"):
                return replace(self._command, resume=resume)
        elif resume == "" and last is not None and not is_finished:
            return replace(self._command, resume=last.folder.job)
        other = next(iter(self._others), None)
        if self.is_first and last is None and other and other.state == JobState.PREEMPTED and not self._command.named:
            job = other.folder.job
            console.say(f"zrun: {job} did not finish, but had other arguments; --resume={job} would continue it")
        return self._command

    def uses(self, folder: RunFolder) -> None:
        super().uses(folder)
        if any(one.folder == folder for one in self._same) and self._command_folder.notes("trained"):
            console.say(
                "zrun: warning: this launch resumes, although an earlier one has run again; see --fresh", "yellow"
            )
        self._record.write(self._record.path(folder, self._node))
        self._open(self._record.path(folder, self._node))

    def _open(self, path: Path) -> None:
        with suppress(OSError):
            path.with_suffix(".status").unlink()
        self._command_folder.note("records", str(path))

    def finish(self, code: int) -> None:
        if code or self.folder is None or not self.is_first:
            return
        saved = [file for file in finished_launches.saved_files(self.folder) if Path(file).exists()]
        msgspec.structs.replace(self._record, saved=saved).write(self._record.path(self.folder, self._node))
        if saved:
            self._command_folder.note("trained")


if __name__ == "__main__":
    console.prepare_streams()
    sys.exit(report_errors(lambda: main(Path(sys.argv[1]))))
