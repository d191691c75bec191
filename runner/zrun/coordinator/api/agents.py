"""The WebSocket endpoint for agents: receives reports and sends orders, isolating errors per connection.

An agent's first frame, the hello, names its node. The connection then gets a `Link` and two tasks: one passes the
agent's frames to the cluster, and the other sends what the cluster has queued on the link. Either ends the connection
when it stops, and the agent connects again.

A node outlives its agents. Each start of an agent has a new `boot` id, which tells a restart from a reconnection. The
node's `NodeEntry` holds its latest report. Times of contact are taken from `cluster.silence_clock`, a clock that leaves
out the coordinator's own stalls.

The last section recovers a job's secrets from the agents after the coordinator has restarted.
"""

import asyncio
import contextlib
from typing import Final

from starlette.types import ASGIApp, Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from zrun.coordinator.api.admission import Admission
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.nodes.death_probe import probe_agent
from zrun.coordinator.nodes.eligibility import SILENT_S
from zrun.coordinator.nodes.final_reports import recover_for_new_agent
from zrun.coordinator.nodes.orders import Link
from zrun.coordinator.nodes.table import NodeEntry
from zrun.coordinator.server.auth import GRANT
from zrun.core import env
from zrun.core.auth.workload import Workload
from zrun.core.errors import ProtocolError
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.wire.frames import PROTOCOL, decode_up, encode
from zrun.wire.order import Goodbye, Stacks, TellSecrets, Welcome
from zrun.wire.profile import Profiled
from zrun.wire.report import Examined, Hello, Lines, NodeReport, Secrets

AGENTS_PATH: Final = "/api/agents"
HELLO_WITHIN_S: Final = 10.0
CLOSE_WITHIN_S: Final = 2.0
FRAME_S: Final = 0.02
"""Minimum average interval between frames. A healthy agent sends one per second and one on each change."""
BURST: Final = 200
"""Frames accepted in a burst before the rate limit applies."""
# These three are WebSocket close codes.
BAD_FRAME: Final = 1008
TRY_AGAIN_LATER: Final = 1013
GOING_AWAY: Final = 1001
NODE_NAME_MAX: Final = 253
NAME_POLL_S: Final = 0.1
LATE_REPORTS_S: Final = 2.0
"""How long a dead agent's retransmitted reports may keep arriving after its successor has connected."""


def agents_endpoint(cluster: Cluster, admission: Admission) -> ASGIApp:
    """Return the ASGI application that serves each agent's connection from its hello to its end."""
    probes: set[asyncio.Task[None]] = set()

    async def agents(scope: Scope, receive: Receive, send: Send) -> None:
        socket = WebSocket(scope, receive, send)
        try:
            await socket.accept()
            link = await _handshake(cluster, admission, socket)
        except WebSocketDisconnect:
            return  # the agent gave up before its hello, for example while this process was stalled
        except (ProtocolError, TimeoutError) as error:
            why = str(error) or f"no hello received within {HELLO_WITHIN_S:.0f} s"
            cluster.log.warning("agent rejected", why=why)
            await _close(socket, BAD_FRAME, why)
            return

        if link is None:
            return
        await _serve(cluster, socket, link)

        # Unless the agent is back already, find out whether it has died.
        node_entry = cluster.node_table.nodes.get(link.node)
        if node_entry is None or socket.client is None:
            return  # there is no node or no address to probe
        if node_entry.boot != link.boot or node_entry.connected:
            return  # a new agent has taken its place, or it has reconnected
        probe = asyncio.create_task(probe_agent(cluster, node_entry, socket.client.host))
        probes.add(probe)  # the loop holds only a weak reference to a task
        probe.add_done_callback(probes.discard)

    return agents


async def _handshake(cluster: Cluster, admission: Admission, socket: WebSocket) -> Link | None:
    """Read the hello and register the node. Return None if its protocol or its name was rejected."""
    hello = decode_up(await asyncio.wait_for(_frame(socket), HELLO_WITHIN_S))
    if not isinstance(hello, Hello):
        raise ProtocolError("the first frame must be a hello")
    # This closes the connection without a Goodbye, which would make the agent stop its ranks.
    if hello.protocol != PROTOCOL:
        why = (
            f"this coordinator speaks protocol {PROTOCOL}, the agent of zrun {hello.zrun[:16]} "
            f"protocol {hello.protocol}: install the same zrun on both"
        )
        cluster.log.warning("agent rejected", node=hello.node[:NODE_NAME_MAX], why=why)
        await _close(socket, BAD_FRAME, why)
        return None

    # On Kubernetes, a token may be confined to a workload, which is the pods of one job.
    workload = Workload.of(socket.scope.get(GRANT))
    if workload and not (workload.owns_node(hello.node) and all(map(workload.owns_job, hello.secrets_held))):
        raise ProtocolError(f"this token is valid only for the pods of {workload.name}")

    why = await _check_node_name(cluster, hello)
    if why:
        cluster.log.warning("agent rejected", node=hello.node, why=why)
        await socket.send_bytes(encode(Goodbye(why)))
        await _close(socket, BAD_FRAME, why)
        return None

    # An agent that came with a one-time join token gets a lasting credential in exchange. For others this is "".
    credential = await admission.admit(socket.headers.get("authorization", "").partition(" ")[2].strip(), hello)
    # If the node's previous agent was running jobs, find out what became of them before the new agent reports.
    await recover_for_new_agent(cluster, hello.node, hello.boot)
    link = register_connection(cluster, hello)
    link.workload = workload
    if credential:
        link.send(Welcome(credential))
    _ask_for_secrets(cluster, link)
    return link


async def _check_node_name(cluster: Cluster, hello: Hello) -> str:
    """Return why the agent may not use its node name, or an empty string."""
    if not hello.node or len(hello.node) > NODE_NAME_MAX or not hello.node.isprintable() or "/" in hello.node:
        return f"{hello.node!r} is not a valid node name: start the agent with --node NAME"

    # After a reboot or a network outage, the previous agent's connection can still be open and deliver old reports.
    # Rejection is final, so wait until that connection has either expired or proved to be alive.
    deadline = cluster.silence_clock.now + SILENT_S + LATE_REPORTS_S
    while _is_name_taken(cluster, hello):
        if cluster.silence_clock.now >= deadline:
            return f"node {hello.node!r} is already connected: start this agent with another --node NAME"
        await asyncio.sleep(NAME_POLL_S)
    return ""


def _is_name_taken(cluster: Cluster, hello: Hello) -> bool:
    """Return whether another agent, with a different boot id, is connected under this name and still reporting."""
    node_entry = cluster.node_table.nodes.get(hello.node)
    if node_entry is None or node_entry.boot == hello.boot or hello.node not in cluster.agent_links:
        return False
    return node_entry.connected and cluster.silence_clock.now - node_entry.reported_at < SILENT_S


def register_connection(cluster: Cluster, hello: Hello) -> Link:
    """Register a node's connection, closing any previous one."""
    old_link = cluster.agent_links.get(hello.node)
    if old_link is not None:
        old_link.close("the agent reconnected")
    link = cluster.agent_links[hello.node] = Link(hello.node, hello.boot, cluster.silence_clock.now)
    link.secrets_held = set(hello.secrets_held)

    node_entry = cluster.node_table.nodes.get(hello.node)
    if node_entry is None:
        node_entry = NodeEntry(
            hello.node,
            hello.boot,
            cluster.silence_clock.now,
            cluster.clock.now(),
            joined_at=link.opened_at,
            absent_at=link.opened_at,
        )
    elif node_entry.boot != hello.boot:
        # The agent has restarted. Journal the progress of the node's jobs before its old report is dropped.
        for name in sorted(cluster.jobs_by_node.get(node_entry.node, set()) & cluster.unfinished_jobs.keys()):
            cluster.record_progress(cluster.unfinished_jobs[name])
        node_entry = node_entry.for_restarted_agent(hello.boot, cluster.silence_clock.now, cluster.clock.now())
    else:
        # The same agent has reconnected. Discard its previous report, which may be stale.
        node_entry.replace_report(None)

    cluster.node_table.nodes[hello.node] = node_entry
    node_entry.connected = True
    node_entry.disconnected_at = None
    node_entry.disconnect_reason = ""
    node_entry.found_dead_at = None
    cluster.log.info("agent connected", node=hello.node, boot=hello.boot, why="hello")
    return link


async def _serve(cluster: Cluster, socket: WebSocket, link: Link) -> None:
    """Serve a connection until the agent disconnects, sends an invalid frame or stops reading."""
    reader = asyncio.create_task(_read(cluster, socket, link))
    writer = asyncio.create_task(_write(socket, link))
    why = "its connection ended"
    code = GOING_AWAY

    try:
        await asyncio.wait({reader, writer}, return_when=asyncio.FIRST_COMPLETED)
        error = reader.exception() if reader.done() and not reader.cancelled() else None
        if isinstance(error, WebSocketDisconnect):
            pass
        elif isinstance(error, ProtocolError | ValueError):
            why = f"invalid frame: {error}"
            code = BAD_FRAME
            cluster.log.warning("agent dropped", node=link.node, why=why)
        elif error is not None:
            why = "the coordinator could not process this agent's report"
            cluster.log.error(
                "agent report failed", node=link.node, why=f"{type(error).__name__}: {error}", exc_info=error
            )
        # The coordinator has closed the link itself, for example because the agent has opened a new one.
        elif link.closed_because:
            why = link.closed_because
            code = TRY_AGAIN_LATER
    finally:
        reader.cancel()
        link.close(why)
        unregister_connection(cluster, link, why)
        await _end(reader)
        await _end(writer)
        await _close(socket, code, why)


class _Throttle:
    """Throttles an agent that floods the coordinator, so that only its own connection backs up.

    Each frame moves the time `_paused_until` on by FRAME_S, and reading pauses while that time is in the future. It may
    lag behind the present by BURST frames, which a quiet agent can therefore send at once.
    """

    __slots__ = ("_now", "_paused_until")

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._paused_until = 0.0

    def count_frame(self) -> float:
        """Count a frame and return how many seconds to pause reading."""
        now = self._now()
        self._paused_until = max(self._paused_until, now - BURST * FRAME_S) + FRAME_S
        return max(0.0, self._paused_until - now)


async def _read(cluster: Cluster, socket: WebSocket, link: Link) -> None:
    throttle = _Throttle()
    while True:
        frame = await _frame(socket)
        await asyncio.sleep(throttle.count_frame())
        handle_frame(cluster, link, frame)
        cluster.check_progress()


def handle_frame(cluster: Cluster, link: Link, frame: bytes) -> None:
    """Decode and dispatch one frame. Raises ProtocolError if it is invalid."""
    if link.closed_because:
        return  # the connection is closing or has been replaced

    message = link.frame_decoder.read(frame)
    match message:
        case bytes():
            # A short report that has only the heartbeats, and is still packed.
            cluster.handle_beat(link, message)
        case NodeReport():
            if (message.node, message.boot) != (link.node, link.boot):
                raise ProtocolError(f"a report of {message.node!r} on the connection of {link.node!r}")
            if workload := link.workload:
                # Under another label, the pod would be given other jobs, with their secrets.
                has_own_label = message.labels.get(WORKLOAD) == workload.uid
                if not has_own_label or not all(map(workload.owns_job, message.jobs)):
                    raise ProtocolError(f"a pod of {workload.name} may serve only its own workload")
            cluster.report(link, message)
        case Lines():
            for line in message.lines:
                job = cluster.jobs.get(line.job)
                if job is not None:
                    text = job.redactor.text(line.msg)[:2000]
                    cluster.log.info("line", job=line.job, rank=line.rank, level_of_line=line.level, why=text)
            for data in message.charts:
                job = cluster.jobs.get(data.job)
                if job is not None and link.node in job.state.nodes:
                    node_entry = cluster.node_table.nodes[link.node]
                    sent_at = node_entry.news_at(cluster.silence_clock.now, cluster.clock.now())
                    job.chart_series.add_reported(sent_at, data)
        case Secrets():
            _take_secrets(cluster, link, message)
        case Examined():
            # The answer belongs to `zrun doctor`, a node check or a file check. Each ignores what it has not asked for.
            cluster.on_examined(link.node, message)
            cluster.node_checks.take(link.node, message)
            cluster.file_checks.take(link.node, message)
        case Profiled(name, profile):
            # The answer replaces the pending request, but only if it comes from the node that was asked.
            request = cluster.jobs[name].profiles.get(profile.name) if name in cluster.jobs else None
            if request is not None and request.node == link.node:
                cluster.jobs[name].profiles[profile.name] = profile
        case Hello():
            raise ProtocolError("a second hello")


def unregister_connection(cluster: Cluster, link: Link, why: str) -> None:
    """Unregister a connection. The periodic sweep decides whether the node is lost."""
    # The agent has reconnected already, and its new connection must stay registered.
    if cluster.agent_links.get(link.node) is not link:
        return
    del cluster.agent_links[link.node]
    node_entry = cluster.node_table.nodes.get(link.node)
    if node_entry is not None:
        node_entry.connected = False
        node_entry.disconnected_at = cluster.silence_clock.now
        node_entry.disconnect_reason = why
    cluster.log.info("agent disconnected", node=link.node, boot=link.boot, why=why)


def request_stacks(cluster: Cluster, job: str, into: str) -> list[str]:
    """Request stack dumps from the connected nodes of the latest attempt, and return their names."""
    current = cluster.jobs[job].state.latest_attempt
    if current is None:
        return []

    connected_nodes = [node for node in current.nodes if node in cluster.agent_links]
    for node in connected_nodes:
        cluster.agent_links[node].send(Stacks(job, into))
    return connected_nodes


async def _write(socket: WebSocket, link: Link) -> None:
    while (frame := await link.outgoing_frames.get()) is not None:
        await socket.send_bytes(frame)


async def _end(task: asyncio.Task[None]) -> None:
    """Give a task time to flush queued frames, then cancel it."""
    done, _ = await asyncio.wait({task}, timeout=CLOSE_WITHIN_S)
    if not done:
        task.cancel()
    elif not task.cancelled():
        task.exception()  # already handled, or caused by the closed connection


async def _frame(socket: WebSocket) -> bytes:
    message = await socket.receive()
    if message["type"] == "websocket.disconnect":
        raise WebSocketDisconnect(message.get("code", GOING_AWAY), message.get("reason"))
    data = message.get("bytes")
    if data is None:
        raise ProtocolError("expected a binary frame, got a text frame")
    return bytes(data)


async def _close(socket: WebSocket, code: int, why: str) -> None:
    if socket.client_state is WebSocketState.CONNECTED and socket.application_state is WebSocketState.CONNECTED:
        with contextlib.suppress(RuntimeError, OSError, WebSocketDisconnect, TimeoutError):
            # A close frame has room for a reason of 123 bytes.
            text = why.encode()[:120].decode("utf-8", "ignore")
            await asyncio.wait_for(socket.close(code, text), CLOSE_WITHIN_S)


# --- recovering secrets


def _ask_for_secrets(cluster: Cluster, link: Link) -> None:
    """Ask the agent for the secrets that it holds and we lack. They are never on disk, so a restart loses them."""
    for name in link.secrets_held:
        job = cluster.unfinished_jobs.get(name)
        if job is not None and job.missing_secrets:
            link.requested_secrets.add(name)
            link.send(TellSecrets(name))


def _take_secrets(cluster: Cluster, link: Link, message: Secrets) -> None:
    """Accept secrets from an agent, but only those that were requested and are still missing."""
    job = cluster.jobs.get(message.job)
    if job is None or message.job not in link.requested_secrets:
        return
    link.requested_secrets.discard(message.job)

    # Values that are not valid UTF-8 arrive separately, in `raw`.
    agent_secrets = env.merge_binary(message.values, message.raw)
    recovered_secrets = {name: agent_secrets[name] for name in job.missing_secrets if name in agent_secrets}
    if not recovered_secrets:
        return

    job.take_secrets(recovered_secrets)
    cluster.log.info("secrets recovered", job=job.id, node=link.node, why="the coordinator restarted")
    # Send the job's configuration again, now with its secrets, to the agents that lack them.
    for node, other_link in list(cluster.agent_links.items()):
        if message.job not in other_link.secrets_held:
            other_link.configured_jobs.discard(message.job)
            cluster.send_order(node)
