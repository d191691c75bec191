"""Has a rank record a profile, and turns its answer into the replies to `zrun profile`.

The agent writes a request to the rank's heartbeat block. The rank answers in a JSON file in the node-local `spool_dir`,
whose "state" is normally "recording" and then "done". A subprocess then copies the trace and summarizes it.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from zrun.agent.host.children import child_process, output_lines
from zrun.agent.monitor.trace_summary import Summary
from zrun.core.host.procfs import read_or_empty
from zrun.core.interpreters import own_command
from zrun.core.ipc import profiles
from zrun.core.lenient_json import parse_object
from zrun.wire.profile import Profile

ANSWER_S: Final = 600.0
"""How long the rank may take to end a step, and then to end its recording."""
_SUMMARY_S: Final = 300.0
_POLL_S: Final = 0.1


class Profiles:
    """The requests to one attempt's local ranks, of which each serves one at a time.

    `ask` writes a request to a rank's heartbeat. It is called only while the rank is alive.
    """

    def __init__(self, spool_dir: Path, ask: Callable[[int, int], None]) -> None:
        self._spool_dir = spool_dir
        self._ask = ask
        self._serial = 0
        self._recording_ranks: set[int] = set()

    async def take(
        self, profile: Profile, steps: int, into: Path, is_alive: Callable[[], bool], report: Callable[[Profile], None]
    ) -> Profile:
        """Record `steps` steps, and return `profile` with the outcome filled in.

        The trace goes into the directory `into`. `report` gets the intermediate states, "waiting" and "recording".
        """
        rank = profile.rank
        if rank in self._recording_ranks:
            return replace(profile, state="refused", why="it is already recording a profile")

        self._recording_ranks.add(rank)
        self._serial += 1
        request = profiles.pack_request(self._serial, steps)
        trace = profiles.trace_path(self._spool_dir, rank)
        try:
            self._ask(rank, request)
            report(replace(profile, state="waiting"))
            answer = await self._next_answer(rank, request, is_alive, after=None)
            if answer["state"] == "recording":
                report(replace(profile, state="recording"))
                answer = await self._next_answer(rank, request, is_alive, after="recording")

            why = str(answer.get("why", ""))
            if answer["state"] != "done":
                return replace(profile, state="refused" if answer["state"] == "refused" else "failed", why=why)

            trace_copy = into / f"rank-{rank}.json"
            summary = await _summarize(trace, trace_copy)
            return replace(
                profile,
                state="done" if summary.copied else "failed",
                why="; ".join(filter(None, (why, summary.why))),
                steps=answer["steps"],
                seconds=answer["seconds"],
                trace=str(trace_copy) if summary.copied else "",
                operators=summary.operators,
                kernels=summary.kernels,
            )
        finally:
            self._recording_ranks.discard(rank)
            if is_alive():
                # The value 0 withdraws the request.
                self._ask(rank, 0)
            with contextlib.suppress(OSError):
                trace.unlink()

    async def _next_answer(
        self, rank: int, request: int, is_alive: Callable[[], bool], after: str | None
    ) -> dict[str, Any]:
        """Wait until the rank's answer to `request` has another state than `after`."""
        deadline = time.monotonic() + ANSWER_S
        while time.monotonic() < deadline:
            # This is asked before the read, so that an answer that the rank wrote just before its exit is not missed.
            was_alive = is_alive()
            answer = parse_object(read_or_empty(profiles.answer_path(self._spool_dir, rank)).encode())
            if answer.get("request") == request and answer.get("state") != after:
                return answer
            if not was_alive:
                return {"state": "failed", "why": "the rank has ended"}
            await asyncio.sleep(_POLL_S)

        awaited = "its recording" if after else "a step that zrun can see"
        return {"state": "failed", "why": f"it did not end {awaited} within {ANSWER_S / 60:g} min"}


async def _summarize(trace: Path, copy: Path) -> Summary:
    command = [*own_command("zrun.agent.monitor.trace_summary"), str(trace), str(copy)]
    try:
        async with child_process(command) as child, asyncio.timeout(_SUMMARY_S):
            lines = [line async for line in output_lines(child)]
        return msgspec.json.decode(lines[-1] if lines else "", type=Summary)
    except (OSError, msgspec.DecodeError) as error:  # a timeout too
        return Summary(why=f"the trace could not be stored ({error!r})")
