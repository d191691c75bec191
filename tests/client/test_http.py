"""Failover between coordinators, over a scripted transport, and the plain transport against a real socket."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from zrun.client import http
from zrun.client.transport import NotSentError, Response, TransportError
from zrun.core.errors import UnreachableError, ZrunError

A, B, C = (f"http://127.0.0.1:{port}" for port in (1, 2, 3))
REFUSED = NotSentError("refused")


@pytest.fixture
def reply(monkeypatch):
    """Script the replies: an exception, a leader's address, or None for success. Returns the ports contacted."""

    def install(*replies):
        ports = []

        def handle(address):
            outcome = replies[len(ports)]
            ports.append(urlsplit(address).port)
            if isinstance(outcome, Exception):
                raise outcome
            if outcome:
                return Response(503, "", {http.LEADER_HEADER: outcome}, "")
            return Response(200, "", {}, "ok")

        def open_transport(address, _timeout_s):
            return SimpleNamespace(request=lambda *_: handle(address), close=lambda: None)

        monkeypatch.setattr(http, "open_transport", open_transport)
        return ports

    return install


def post(address):
    with http.Client(address, "") as client:
        return client.call("POST", "/")


def test_addresses_are_tried_in_turn_and_the_leader_is_followed(reply):
    ports = reply(REFUSED, REFUSED, C, None)
    assert post(f"{A},{B}") == "ok"
    assert ports == [1, 2, 1, 3]


def test_a_single_address_follows_only_one_referral(reply):
    ports = reply(B, C)
    with pytest.raises(ZrunError, match="503"):
        post(A)
    assert ports == [1, 2]


def test_an_unreachable_leader_is_reported(reply):
    reply(B, REFUSED)
    with pytest.raises(UnreachableError, match=B):
        post(A)


def test_a_read_is_repeated_elsewhere_if_its_coordinator_dies_before_it_answers(reply):
    ports = reply(TransportError("reset"), None)
    with http.Client(f"{A},{B}", "") as client:
        assert client.call("GET", "/") == "ok"
    assert ports == [1, 2]


@pytest.mark.parametrize("error", [TimeoutError("slow"), TransportError("reset")])
def test_a_command_that_may_have_been_processed_is_not_repeated(reply, error):
    ports = reply(REFUSED, error)
    with pytest.raises(UnreachableError):
        post(f"{A},{B}")
    assert ports == [1, 2]


def test_tenacity_is_not_imported_without_a_retry(reply, monkeypatch):
    monkeypatch.setitem(sys.modules, "tenacity", None)
    reply(None, REFUSED)
    assert post(A) == "ok"
    with pytest.raises(UnreachableError):
        post(A)


@pytest.mark.parametrize(
    ("address", "contacted"),
    [
        ("http://100.64.0.1:7777", "100.64.0.1"),
        ("http://gpu01.example:7777", "gpu01.example"),
        ("https://10.0.0.1:7777", "10.0.0.1"),
        ("https://zrun.example", "proxy.example"),
    ],
)
def test_only_https_to_a_public_host_uses_a_proxy(monkeypatch, address, contacted):
    hosts = []

    def resolve(host, *_, **__):
        hosts.append(host)
        raise ConnectionRefusedError

    monkeypatch.setattr("socket.getaddrinfo", resolve)
    for method in ("connect", "connect_ex"):  # however a library connects, nothing leaves this process
        monkeypatch.setattr(socket.socket, method, lambda _, where: pytest.fail(f"connected to {where}"))
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://proxy.example:3128")
    monkeypatch.setenv("no_proxy", "localhost")
    with pytest.raises(UnreachableError):
        post(address)
    assert hosts == [contacted]


@pytest.fixture
def server():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        yield listener


def url(listener):
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def answer(connection):
    request = connection.recv(4096)
    connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 3\r\n\r\n[1]")
    return request.partition(b"\r\n")[0].decode()


def test_a_connection_is_reused_until_the_coordinator_closes_it(server):
    with http.Client(url(server) + "/below", "", timeout_s=60) as client, ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            calls = [pool.submit(client.call, "GET", "/a b", params={"x": True, "y": None, "z": "é&"}) for _ in "12"]
            with server.accept()[0] as connection:
                for call in calls:
                    assert answer(connection) == "GET /below/a%20b?x=true&z=%C3%A9%26 HTTP/1.1"
                    assert call.result() == [1]


def test_a_silent_coordinator_is_a_timeout(server):
    with http.Client(url(server), "", timeout_s=0.01) as client, pytest.raises(UnreachableError, match="timed out"):
        client.call("GET", "/")


def test_a_malformed_token_is_not_shown(server):
    with http.Client(url(server), "secret\nword") as client, pytest.raises(UnreachableError) as caught:
        client.call("GET", "/")
    assert "secret" not in str(caught.value)
