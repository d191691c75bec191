"""Moves a task's running process from its own job into the joined job."""

import json
import os
import shutil
import socket
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.command import injection
from zrun.core.errors import Exit
from zrun.core.guard import Guard
from zrun.core.host.procfs import read_or_empty
from zrun.core.ipc import guests, shm_registry, task_join
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.core.ipc.events import RankEventKind, RankEventReader
from zrun.core.ipc.heartbeat import Flag, heartbeat_path
from zrun.core.ipc.settings import RankSettings
from zrun.formats.inputs import record
from zrun.formats.inputs.summary import summarize
from zrun.formats.logs.spools import spool_path
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext, armed_rank, open_writers
from zrun.worker.command import stand_in, task_folders
from zrun.worker.command.earlier_saves import has_earlier_saves
from zrun.worker.spawned.new_workers import find_tracker

_JOB_VARIABLES: Final = (env.JOB, env.NAME, env.RUN_DIR, env.CHECKPOINT_DIR)
"""The public variables that change with the job."""
_COMMAND_VARIABLES: Final = (env.COMMAND, env.COMMAND_DIR, env.OUTER_COMMAND_DIR, env.INVITATION, env.DESCRIPTORS)
"""A command's rank has these, and a rank of the joined job does not."""
_SET_UP_VARIABLES: Final = (env.VARIABLES, env.IGNORED_SIGNALS, env.TASK_FOLDERS)
"""A rank has dropped these by its first process group."""


def find_obstacle(folder: CommandFolder) -> str:
    """Return why this process cannot go on as a rank of the joined job, or ""."""
    if reason := find_reason_to_keep_job(folder):
        return reason

    rank = armed_rank()
    assert rank is not None
    if rank.attempt > 1:
        return "a task's own job has been restarted"
    if threading.current_thread() is not threading.main_thread():
        return "another thread than the main one creates the group"
    if rank.has_flag(Flag.USES_SESSION):
        return "its Session is older than the group"
    if env.get(env.DRILL):
        return "a drill has armed it as a single rank"
    if name := _find_mentioned_variable():
        return f"it may have read {name}, which changes with the job"
    return ""


def find_reason_to_keep_job(folder: CommandFolder) -> str:
    """Return why the task's own job cannot be discarded, or "" if it has done nothing but start this script."""
    rank = armed_rank()
    if rank is None or rank.command is None:
        return "another program has started it; to avoid that, put `zrun` directly in front of its `python`"
    if folder.has_launched() or has_earlier_saves(folder.context()):
        return "a task's own job has run something before"
    try:
        for program in (task_join.COMMAND, task_join.SHIM):
            task_join.connect(env.get(env.JOB), program).close()
    except OSError:
        return "a task's own job cannot hand it over"
    return ""


def find_joining_command(folder: CommandFolder) -> CommandContext:
    """Return the command whose launch the joined job would be. A stage leaves that to its shell script."""
    outer_folder = env.get(env.OUTER_COMMAND_DIR)
    if outer_folder and not find_reason_to_keep_job(folder):
        return CommandFolder(Path(outer_folder)).context()
    return folder.context()


def _find_mentioned_variable() -> str:
    """Return one of the _JOB_VARIABLES that the script's arguments, modules or settings name, or ""."""
    modules = (own_modules.file_of(name) for name in list(sys.modules) if own_modules.is_user_module(name))
    files = {sys.argv[0], *filter(None, modules)}
    with suppress(OSError):
        files.update(summarize(record.read_all(Path(env.get(env.RUN_DIR)), for_launch=True)).sources)
    for text in (*sys.argv, *(read_or_empty(Path(file)) for file in files)):
        for name in _JOB_VARIABLES:
            if name in text:
                return name
    return ""


def join(folder: CommandFolder, launch: Launch, variables: Mapping[str, str], *, is_running: bool) -> None:
    """Have the task's command replace its job by `launch`. `variables` are those with which the script began.

    If the script `is_running`, this returns once the process is a rank of that job. Otherwise it does not return.
    """
    rank = armed_rank()
    assert rank is not None
    tracker = find_tracker()
    own_run_dir = variables[env.RUN_DIR]
    with _without_pollers(rank), nullcontext() if tracker is None else tracker.paused():
        records = _SetUpRecords.read(rank)
        new_variables = _await_activation(_make_request(folder, launch, variables, is_running=is_running))
        _adopt_variables(new_variables, variables)
        _connect_to_agent(rank)

        rank.join_listeners.append(partial(records.write, rank))
        for listener in rank.join_listeners:
            with Guard("a part of the joining of srun's tasks", rank.warn):
                listener()
        shutil.rmtree(own_run_dir, ignore_errors=True)  # another thread may have written to it meanwhile


@contextmanager
def _without_pollers(rank: RankContext) -> Iterator[None]:
    """The pollers would write to the folders of the own job while those are being deleted."""
    pollers = rank.pollers.copy()
    rank.pollers.clear()
    try:
        yield
    finally:
        rank.pollers[:0] = pollers


def _make_request(
    folder: CommandFolder, launch: Launch, variables: Mapping[str, str], *, is_running: bool
) -> task_join.JoinRequest:
    launch_env = injection.without_injected_paths(variables)
    return task_join.JoinRequest(
        launch=asdict(launch) | {"python_path": launch_env.get("PYTHONPATH", "")},
        variables=stand_in.takeover_environment(folder.context(), launch_env),
        command_folder=str(folder.path),
        local_folders=[env.get(env.SHM_DIR), str(Path(env.get(env.SPOOL_DIR)).parent)],
        is_running=is_running,
        new_paths_file=task_folders.write_new_paths(folder.path).get(env.TASK_FOLDERS, "") if launch.has_begun else "",
    )


def _await_activation(request: task_join.JoinRequest) -> dict[str, str]:
    """Send the request, and wait like a standby. Return the environment of this task's rank in the joined job."""
    with task_join.connect(env.get(env.JOB), task_join.COMMAND) as connection:
        guests.send(connection, asdict(request))
        connection.settimeout(None)
        descriptors: list[int] = []
        while not descriptors:
            message, descriptors, _, _ = socket.recv_fds(connection, 4096, 2)
            if not message:  # the job goes on without this process, or has ended
                os._exit(Exit.STOPPED)

    # The first rank also gets the socket for zrun's store, which only a restart uses.
    for listener in descriptors[1:]:
        os.close(listener)
    with os.fdopen(descriptors[0], encoding="utf-8") as config:
        return dict(json.load(config)["env"])


def _adopt_variables(new_variables: Mapping[str, str], at_start: Mapping[str, str]) -> None:
    """Take zrun's variables and its defaults from the joined job. What the script has set or unset stays so."""
    own_job = env.get(env.JOB)
    for name in env.FLIGHT_DUMP_FILES:
        if own_job in env.get(name):
            env.put(name, new_variables[env.FLIGHT_DUMP_FILES[0]])

    known_names = {*at_start, *env.snapshot()}
    for name, value in new_variables.items():
        if name.startswith("ZRUN_") or name not in known_names:
            env.put(name, value)
    for name in (*_COMMAND_VARIABLES, *_SET_UP_VARIABLES):
        env.drop(name)


def _connect_to_agent(rank: RankContext) -> None:
    """Take the new rank's number, heartbeat block and files. stdout and stderr stay, since the shim has kept them."""
    assert rank.heartbeat is not None
    assert rank.event_writer is not None
    rank.rank = int(env.of_rank("RANK"))
    rank.world_size = int(env.of_rank("WORLD_SIZE"))
    rank.settings = RankSettings.from_json(env.get(env.SETTINGS))
    rank.command = None
    rank.passes_status = False

    rank.heartbeat.move_to(heartbeat_path(Path(env.get(env.SHM_DIR)), rank.rank))
    env.put(env.HEARTBEAT, str(rank.heartbeat.path))
    spool_dir = Path(env.get(env.SPOOL_DIR))
    old_writer = rank.event_writer
    open_writers(rank, spool_dir)
    old_writer.forget()
    rank.stderr_spool = spool_path(spool_dir, rank.rank, 2)


@dataclass(frozen=True, slots=True)
class _SetUpRecords:
    """What the rank has recorded in its own job, and the joined job needs too."""

    events: list[dict[str, Any]]
    ledger_entries: list[Entry]
    segments: list[shm_registry.SegmentRecord]

    @classmethod
    def read(cls, rank: RankContext) -> "_SetUpRecords":
        assert rank.event_writer is not None
        records = cls([], [], shm_registry.read_segments(Path(env.get(env.SHM_DIR))))
        # The other tasks have left for the joined job, so an error must not keep this one back.
        with Guard("the record of the script's set-up", rank.warn):
            records.events.extend(RankEventReader(rank.event_writer.path).read())
            records.ledger_entries.extend(_open_ledger(rank).read())
        return records

    def write(self, rank: RankContext) -> None:
        for event in self.events:
            rank.note(RankEventKind(event.pop("kind")), **event)
        ledger = _open_ledger(rank)
        for entry in self.ledger_entries:
            fields: dict[str, Any] = {**entry, "rank": rank.rank}
            ledger.append(**fields)
        for segment in self.segments:
            shm_registry.register_segment(Path(env.get(env.SHM_DIR)), segment)


def _open_ledger(rank: RankContext) -> Ledger:
    return Ledger(Path(env.get(env.ATTEMPT_DIR)).parent, rank.attempt, rank.rank, rank.warn)
