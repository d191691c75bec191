"""Chooses the copy of the code for a launch or a resume, and makes or renews it.

    the start is                                     the copy is
    a new run                                        a new one
    a launch below a command                         that command's
    a requeue, a new container or `zrun resume`      the run's, as it is
    a repeated command, `zrun resume --copy-code`    the run's, renewed

All functions raise UsageError.
"""

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from zrun.client.stored import find_code_copy
from zrun.core import env, split_runs
from zrun.core.errors import UsageError
from zrun.core.host import locks, private_files
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.ids import new_job_id
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats import code_copies
from zrun.formats.code_copies import CopyRecord
from zrun.launch.code_copies import earlier, layout, selection, users, writing
from zrun.launch.same_command import Command
from zrun.migrations.spec import read_stored_spec
from zrun.spec.copied_job import in_copy, in_project, to_project
from zrun.spec.job import CodeCopy, JobSpec, spec_from_dict

_MOST_NAMED: Final = 5
_SHORTEST_SECRET: Final = 8
"""A shorter one would be found in any file."""
_EXIT_S: Final = 5.0
"""The command of a job that has just ended may need this long to exit."""
_EDITABLE_INSTALL: Final = re.compile(
    r"^[^#\n]*\b(pip3? install\b.* (-e|--editable)\b|setup\.py develop\b|poetry install\b"
    r"|uv (run|sync)( -\S+)* --project[ =](?![/~$]))",
    re.MULTILINE,
)
"""A relative `--project` overrides UV_PROJECT."""


def for_new_run(spec: JobSpec, runs_dir: Path, command: Command | None = None) -> JobSpec:
    """Return the job with its copy, if it asks for one. `command` is None for a job file."""
    if not spec.copy_code or spec.code_copy is not None:
        return spec
    with _locked(runs_dir):
        reused = None if command is None else earlier.find(command)
        record = _make(spec, runs_dir) if reused is None else reused.record
        if reused is not None:
            _reuse(record, spec, command, is_renewed=reused.is_renewed)
        if command is not None:
            earlier.note_use(record, command)
        return _with_copy(spec, record)


def for_earlier_run(
    spec: JobSpec,
    run: RunFolder,
    *,
    is_renewed: bool,
    command: Command | None = None,
) -> JobSpec:
    """Return the job with the copy of the run that it continues. That holds its results, so it is never left."""
    folder = find_code_copy(run)
    if folder is None:
        if not reads.exists(run.journal):  # it has never begun, or its directory has gone with a container
            return for_new_run(spec, run.root.parent, command)
        if spec.copy_code:
            why = f"{run.job} has run in the project itself, and cannot continue in a copy"
            raise UsageError(why, "continue it without --copy-code and copy_code, or start a new run with --fresh")
        return spec
    if (given := spec.code_copy) is not None and spec.torchrun is not None and spec.torchrun.taken_over:
        if command is not None and Path(given.folder) == folder:  # the command above it has seen to that
            return spec
        if Path(given.folder).name != folder.name:
            spec = in_project(spec, given)

    with _locked(run.root.parent):
        record = code_copies.read(folder) or _begin_again(folder, run, is_renewed=is_renewed)
        if why := describe_foreign_ownership(folder):
            raise UsageError(f"{run.job} cannot continue in its copy of the code, because {why}")
        _reuse(record, spec, command, is_renewed=is_renewed, own_run=run)
        if command is not None and given is None:
            earlier.note_use(record, command)
        return _with_copy(spec, record)


def discard_new(spec: JobSpec) -> None:
    """Delete the copy that `for_new_run` has just made for a job file, in which nothing has run."""
    if spec.code_copy is not None:
        users.release(Path(spec.code_copy.folder))
        shutil.rmtree(spec.code_copy.folder, ignore_errors=True)


@contextmanager
def _locked(runs_dir: Path) -> Iterator[None]:
    """Let one command at a time choose and write a copy."""
    store = runs_dir / code_copies.STORE
    try:
        private_files.make_folder(store, mode=0o777)  # the runs may be shared, but each copy is private
        handle = os.open(store / f".launch-{os.getuid()}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            locks.lock(handle, fcntl.LOCK_EX, store)
            private_files.make_unversioned_folder(store)
            yield
        finally:
            locks.close(handle)
    except OSError as error:
        why = f"the code cannot be copied: {error.filename or store}: {error.strerror or error}"
        raise UsageError(why, "correct that, or choose another directory with --run-dir") from error


def _make(spec: JobSpec, runs_dir: Path) -> CopyRecord:
    if split_runs.find_project_runs(runs_dir) is not None:
        why = f"with copy_code, the job's results would be in {runs_dir}, which may be small or may not last"
        raise UsageError(why, "choose a place for the runs and the copy with --run-dir")
    workdir = Path(spec.workdir).resolve()
    project = selection.find_project(workdir)
    if project == project.parent:
        raise UsageError("copy_code cannot copy /", "give the command in the project's folder, or set workdir")
    selected = layout.select(project, workdir, _list_secrets(spec))
    place = layout.choose_place(project, workdir, [*spec.run, *spec.env.values(), spec.setup or ""], selected.files)

    folder = runs_dir / code_copies.STORE / new_job_id(spec.name)
    folder.mkdir(mode=0o700)
    record = CopyRecord(str(folder), str(project), _find_alias(Path(spec.workdir), project), str(place))
    try:
        users.hold(folder)
        writing.apply(record, writing.find_changes(record, layout.Planner(record, workdir, selected.files).plan()))
    except BaseException:
        users.release(folder)
        shutil.rmtree(folder, ignore_errors=True)
        raise
    say(f"zrun: the job runs in a copy of {project}: {record.root}")
    _warn_of_gaps(_with_copy(spec, record), record, selected)
    return record


def _find_alias(workdir: Path, project: Path) -> str:
    """Return the project's path with the links by which the user has reached it."""
    alias = next((folder for folder in (workdir, *workdir.parents) if folder.resolve() == project), project)
    return "" if alias == project else str(alias)


def _begin_again(folder: Path, run: RunFolder, *, is_renewed: bool) -> CopyRecord:
    """Return an empty record in place of one that is lost."""
    stored = spec_from_dict(read_stored_spec(run)).code_copy
    if stored is None or not is_renewed:
        why = f"{run.job} has run in a copy of its code, {folder}, which is gone or damaged"
        raise UsageError(why, f"`zrun resume --copy-code {run.job}` copies the project as it is now")
    say(f"zrun: warning: {folder} is gone or damaged, so what the job had created there may be lost")
    private_files.make_folder(folder)
    place = Path(stored.root).relative_to(Path(stored.folder, code_copies.TREE))
    return CopyRecord(str(folder), stored.project, stored.alias, str(place))


def _reuse(
    record: CopyRecord, spec: JobSpec, command: Command | None, *, is_renewed: bool, own_run: RunFolder | None = None
) -> None:
    users.hold(Path(record.folder))
    if command is not None and earlier.is_taken_by_step(record, command):
        return
    if is_renewed:
        _renew(record, spec, own_run)
    else:
        say(f"zrun: the job continues in its copy of the code, without later edits of the project: {record.root}")
    writing.remove_dead_links(record)


def _renew(record: CopyRecord, spec: JobSpec, own_run: RunFolder | None) -> None:
    project = Path(record.project)
    workdir = Path(to_project(_describe(record, project)).apply(spec.workdir)).resolve()
    if not reads.is_folder(project):
        raise UsageError(f"{project} cannot be copied again, because it is gone", "`zrun resume` continues in the copy")
    if not workdir.is_relative_to(project):
        why = f"the run has a copy of {project}, but the job now works in {workdir}"
        raise UsageError(why, "`zrun resume` continues it in that copy, and --fresh starts a new run")
    if not reads.is_folder(workdir):  # a command has created it in the copy
        workdir = project

    selected = layout.select(project, workdir, _list_secrets(spec))
    changes = writing.find_changes(record, layout.Planner(record, workdir, selected.files).plan())
    changed = [*changes.layout.files, *changes.removed]
    if changed:
        _check_unused(Path(record.folder), own_run)
    writing.apply(record, changes)

    def show(names: list[str]) -> str:
        return format_list([os.path.relpath(name, record.place) for name in sorted(names)], _MOST_NAMED)

    news = f"now has the project's {show(changed)}" if changes.layout.files else "is up to date"
    say(f"zrun: the job continues in its copy of the code, which {news}: {record.root}")
    if changes.kept:
        say(
            f"zrun: warning: the copy keeps its own {show(changes.kept)}, which the job may have written; "
            "to take the project's, move that out of the copy, and copy the code again"
        )
    if changes.deleted:
        say(
            f"zrun: warning: the copy lacks {show(changes.deleted)}, which the job may have deleted; "
            "to get the project's back, touch that, and copy the code again"
        )


def _check_unused(folder: Path, own_run: RunFolder | None) -> None:
    others = (run.job for run in users.list_runs(folder) if run != own_run and users.is_live(run))
    user = next(others, "") or ("another command" if users.is_held_by_others(folder, patience_s=_EXIT_S) else "")
    if user:
        why = f"the code cannot be copied again, because {user} still uses the copy {folder}"
        raise UsageError(why, "wait for its end, or continue with the copied code by a plain `zrun resume`")


def _list_secrets(spec: JobSpec) -> list[str]:
    return [value for value in env.select(spec.secret_names).values() if len(value) >= _SHORTEST_SECRET]


def _with_copy(spec: JobSpec, record: CopyRecord) -> JobSpec:
    project = Path(record.project)
    workdir = Path(spec.workdir)
    if not (workdir.is_relative_to(record.folder) or workdir.is_relative_to(record.alias or project)):
        spec = replace(spec, workdir=str(workdir.resolve()))  # it is reached by a link that the record does not know
    if not any(map(Path(spec.workdir).is_relative_to, (record.folder, record.alias or project, project))):
        why = f"the run has a copy of {project}, but the job now works in {workdir}"
        raise UsageError(why, "`zrun resume` continues it in that copy, and --fresh starts a new run")
    in_original = Path(to_project(_describe(record, project)).apply(spec.workdir)).resolve()
    return replace(spec, copy_code=True, code_copy=_describe(record, in_original))


def _describe(record: CopyRecord, workdir: Path) -> CodeCopy:
    folders = (folder for folder in (workdir, *workdir.parents) if folder.is_relative_to(record.project))
    uv_project = next((str(folder) for folder in folders if reads.exists(folder / "pyproject.toml")), "")
    return CodeCopy(record.folder, str(record.root), record.project, record.alias, uv_project)


def _warn_of_gaps(spec: JobSpec, record: CopyRecord, selected: layout.Selected) -> None:
    """Say what is not copied, although the user may expect it to be."""
    running = in_copy(spec)
    script = next((word for word in running.run if word.endswith((".py", ".sh"))), "")
    real = Path(os.path.realpath(Path(running.workdir, script)))
    if script and os.path.isfile(real) and not real.is_relative_to(record.tree.resolve()):  # noqa: PTH113 - any word
        say(f"zrun: warning: {real} is not among the copied files, so an edit of it still reaches the job")
    if selected.withheld:
        names = format_list([file.relative_to(record.project) for file in selected.withheld], _MOST_NAMED)
        say(f"zrun: the copy only links to {names}, because of a credential there, so an edit still reaches the job")
    commands = {"`setup`": spec.setup or "", "the command": " ".join(spec.run)}
    if script.endswith(".sh") and real.is_relative_to(record.tree.resolve()) and reads.is_file(real):
        commands[script] = real.read_text(errors="replace")
    for name, text in commands.items():
        if _EDITABLE_INSTALL.search(text):
            say(
                f"zrun: warning: {name} runs in the copy, so its editable install makes that environment import the "
                "copy, also outside this job; install the project once yourself instead, and give uv no --project"
            )
