"""Checks before launch that all nodes of an attempt share checkpoint.dir.

The first node writes a marker with an unguessable name before it publishes its port; the others must then see the
marker. An object store is accessed from a subprocess with the ranks' interpreter and environment, which checks those as
well.
"""

import asyncio
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tenacity import AsyncRetrying, RetryError, retry_if_result, stop_after_delay, wait_fixed

from zrun.agent.host.children import child_process
from zrun.agent.launch.torchrun import AttemptPaths, python_of
from zrun.core import env
from zrun.core.host.atomic_files import create_exclusive
from zrun.core.host.shared_files import FILE_MODE, make_shared_folder
from zrun.core.split_runs import locate_for_writing
from zrun.core.storage.path import ObjectPath
from zrun.formats.checkpoint.directory import CONTROL
from zrun.formats.checkpoint.probe import SIGN, parse_result
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan

MARKER_TIMEOUT_S: Final = 10.0
"""How long to wait for the marker, since network file systems may show new files late."""
_RETRY_S: Final = 0.1
_STORE_TIMEOUT_S: Final = 120.0
"""Timeout for an object store, including its client's retries."""


async def check_job(spec: JobSpec, paths: AttemptPaths, plan: LaunchPlan, environment: Mapping[str, str]) -> str:
    """Check the job's checkpoint directory or object store. Return an error message, or an empty string."""
    place = locate_for_writing(spec.checkpoint.dir, paths.folder.root)
    if not isinstance(place, ObjectPath):
        # The first node cannot see this node's run directory, and the checkpoints are inside it.
        if env.UNSHARED_RUN_DIR in environment and place.is_relative_to(paths.folder.root):
            return ""  # the ranks keep their checkpoints on the first node (state/first_node.py)
        return await check_directory(place, paths.job, plan)

    name = marker_name(paths.job, plan)
    # The probe's action "leave" writes the marker, and "seen" waits for it.
    if plan.node_rank == 0:
        arguments = ["leave", str(place), name]
    else:
        arguments = ["seen", str(place), name, str(MARKER_TIMEOUT_S)]
    argv = [python_of(spec), "-m", "zrun.formats.checkpoint.probe", *arguments]
    try:
        async with child_process(argv, environment, spec.workdir) as child, asyncio.timeout(_STORE_TIMEOUT_S):
            output = (await child.communicate())[0].decode("utf-8", "replace")
    except TimeoutError:
        return f"checkpoint.dir {place} did not answer within {_STORE_TIMEOUT_S:.0f} s"
    except OSError as error:
        return f"cannot access checkpoint.dir {place}: {error.strerror or error}"

    # The second argument supplies the error text if the probe has printed no result.
    answer = parse_result(output, output)
    if "error" in answer:
        return f"checkpoint.dir {place}: {answer['error']}" + (f" ({answer['hint']})" if answer["hint"] else "")
    return "" if answer["seen"] else _not_shared_message(place, plan)


async def check_directory(directory: Path, job: str, plan: LaunchPlan) -> str:
    """Write or await the marker in `directory`. Return an error message, or an empty string.

    File access runs in a thread so that a hung file system cannot block the agent's heartbeats.
    """
    name = marker_name(job, plan)
    if plan.node_rank == 0:
        return await asyncio.to_thread(_write_marker, directory, name)

    retrying = AsyncRetrying(
        retry=retry_if_result(lambda exists: not exists),
        stop=stop_after_delay(MARKER_TIMEOUT_S),
        wait=wait_fixed(_RETRY_S),
    )
    try:
        # CONTROL is zrun's hidden folder among the checkpoints.
        await retrying(asyncio.to_thread, (directory / CONTROL / name).exists)
    except RetryError:
        return _not_shared_message(directory, plan)
    return ""


def marker_name(job: str, plan: LaunchPlan) -> str:
    """Return the marker's name, which is unique to the attempt and identical on all of its nodes."""
    # SIGN is the prefix of every marker's name.
    return f"{SIGN}{plan.attempt}-{hashlib.sha256(f'{job}/{plan.attempt}/{plan.key}'.encode()).hexdigest()[:16]}"


def _write_marker(directory: Path, name: str) -> str:
    try:
        make_shared_folder(directory / CONTROL)
        # Remove the markers of earlier attempts.
        for old in (directory / CONTROL).glob(f"{SIGN}*"):
            old.unlink(missing_ok=True)
        create_exclusive(directory / CONTROL / name, b"\n", mode=FILE_MODE)  # rclone stores an empty file late
    except OSError as error:
        return f"checkpoint.dir {directory} cannot be written: {os.strerror(error.errno or 0)}"
    return ""


def _not_shared_message(directory: Path | ObjectPath, plan: LaunchPlan) -> str:
    first_node = plan.peers[0].node if plan.peers else plan.master_addr
    return (
        f"checkpoint.dir {directory} is not shared with node {first_node}, so checkpoints would be incomplete; "
        f"set checkpoint.dir to a directory that all nodes share"
    )
