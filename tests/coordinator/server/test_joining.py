"""Agents join over TLS and with one-time join tokens."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import httpx2
import pytest
import trustme
from tests.coordinator.conftest import DEADLINE_S
from websockets.asyncio import client as async_client
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from zrun.agent.net.credential import Credential
from zrun.coordinator.server.http import Certificate
from zrun.core.errors import UsageError
from zrun.decisions.events import JoinAllowed, NodeJoined
from zrun.decisions.scheduling.node_quarantine import NodeRegistry
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.order import Ack, Order, Welcome
from zrun.wire.report import Hello, NodeReport, Vitals


def hello(served: Any, token: str, node: str = "n1", boot: str = "b1", *, reports: bool = False) -> Any:
    """What is answered to an agent that comes with this token, or the reason for which the door closes."""
    with connect(
        f"ws://127.0.0.1:{served.port}/api/agents",
        compression=None,
        additional_headers={"Authorization": f"Bearer {token}"},
        close_timeout=1,
    ) as socket:
        socket.send(encode(Hello(PROTOCOL, node, boot, "test")))
        if reports:
            socket.send(encode(NodeReport(node, boot, 1, 0, {}, Vitals(), 0.0)))
        try:
            frame = socket.recv(timeout=DEADLINE_S)
        except ConnectionClosed:
            return socket.protocol.close_reason
        assert isinstance(frame, bytes)
        return decode_down(frame)


def test_a_join_token_lets_one_node_in_once_and_gives_it_a_credential_of_its_own(serve: Any) -> None:
    served = serve()
    invited = served.post("/api/nodes/join-token", {"valid_s": 60}, 201)["token"]
    welcome = hello(served, invited)
    assert isinstance(welcome, Welcome)
    assert isinstance(hello(served, invited), Welcome), "the first answer may have been lost"
    assert "was used by node 'n1'" in hello(served, invited, "n2")
    assert "was used by node 'n1'" in hello(served, invited, "n1", "b2")
    served.kill()
    served.start(served.port)
    answer = hello(served, welcome.credential, "n1", "b2", reports=True)
    assert isinstance(answer, Ack | Order), "it may come back, also to the next coordinator"
    assert "not for a node called 'n2'" in hello(served, welcome.credential, "n2")
    assert "was used by" in hello(served, invited, "n2")
    for token in (invited, welcome.credential):
        refused = httpx2.get(f"{served.address}/api/jobs", headers={"Authorization": f"Bearer {token}"})
        assert refused.status_code == 401, "it opens the agents' door and no other"
    with pytest.raises(InvalidStatus):
        hello(served, "zrun-join-nobody-gave-it")
    with pytest.raises(InvalidStatus):
        hello(served, welcome.credential[:-1] + "x")
    assert invited.encode() not in (served.home / "journal.db").read_bytes()


def test_a_join_token_expires() -> None:
    roster = NodeRegistry()
    roster.handle(JoinAllowed("d1", 60.0), 100.0)
    assert roster.token_refusal_reason("d1", "a", "a1", 159.0) == ""
    assert "has expired" in roster.token_refusal_reason("d1", "a", "a1", 160.0)
    roster.handle(NodeJoined("d1", "a", "a1"), 120.0)
    assert "used by node 'a'" in roster.token_refusal_reason("d1", "b", "b1", 130.0)
    roster.handle(JoinAllowed("d2", 60.0), 200.0)
    assert list(roster.invitations) == ["d2"], "what has run out is forgotten"


def test_an_agent_keeps_its_credential_across_restarts_until_there_is_a_newer_token(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("zrun-join-1\n")
    credential = Credential(lambda: file, "n1")
    assert credential.token() == "zrun-join-1"
    credential.store("zrun-node-n1.x")
    assert Credential(lambda: file, "n1").token() == "zrun-node-n1.x"
    assert Credential(lambda: file, "n2").token() == "zrun-join-1"
    kept = file.with_name("token.n1")
    assert kept.stat().st_mode & 0o777 == 0o600
    newer = kept.stat().st_mtime + 10
    file.write_text("zrun-join-2\n")
    import os

    os.utime(file, (newer, newer))
    assert Credential(lambda: file, "n1").token() == "zrun-join-2"


@pytest.fixture
def certified(tmp_path: Path) -> tuple[trustme.CA, Path, Path]:
    """A certificate authority, and files with a certificate for 127.0.0.1 and its key."""
    ca = trustme.CA()
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    certify(ca, cert, key)
    return ca, cert, key


def certify(ca: trustme.CA, cert: Path, key: Path) -> None:
    issued = ca.issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path(cert)
    key.touch(0o600)
    issued.private_key_pem.write_to_path(key)


@pytest.mark.long
def test_a_coordinator_speaks_tls_and_takes_a_new_certificate_on_hup(
    serve: Any, kit: Any, certified: tuple[trustme.CA, Path, Path]
) -> None:
    ca, cert, key = certified
    served = serve(tls=(cert, key))
    assert served.address.startswith("https://")
    trusted = ssl.create_default_context()
    ca.configure_trust(trusted)

    async def read_serial() -> str:
        """The blocking client reads and writes from two threads, which one TLS connection does not allow."""
        async with async_client.connect(
            f"wss://127.0.0.1:{served.port}/api/agents",
            ssl=trusted,
            compression=None,
            additional_headers={"Authorization": f"Bearer {served.token}"},
        ) as socket:
            return str(socket.transport.get_extra_info("peercert")["serialNumber"])

    def serial() -> str:
        return asyncio.run(read_serial())

    first = serial()
    with pytest.raises(httpx2.ConnectError):
        httpx2.get(f"{served.address}/healthz")
    key_before = key.read_bytes()
    certify(ca, cert, key)
    key_after = key.read_bytes()
    key.write_bytes(key_before)
    served.process.send_signal(1)
    kit.eventually(lambda: "certificate reload failed" in served.log(), "the refusal")
    assert serial() == first
    key.write_bytes(key_after)
    served.process.send_signal(1)
    kit.eventually(lambda: serial() != first, "the new certificate")


def test_a_certificate_that_cannot_be_used_is_refused_with_a_hint(
    tmp_path: Path, certified: tuple[trustme.CA, Path, Path]
) -> None:
    _, cert, key = certified
    with pytest.raises(UsageError, match="not a matching certificate and key"):
        Certificate(key, key)
    with pytest.raises(UsageError, match="cannot be read: No such file"):
        Certificate(tmp_path / "nowhere", key)
    key.chmod(0o644)
    with pytest.raises(UsageError, match="is world-readable") as refused:
        Certificate(cert, key)
    assert refused.value.hint == f"chmod o= {key}"
