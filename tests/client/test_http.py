"""Failover between coordinators, over an in-process transport."""

import sys
from functools import partial

import httpx2
import pytest

from zrun.client import http
from zrun.core.errors import UnreachableError, ZrunError

A, B, C = (f"http://127.0.0.1:{port}" for port in (1, 2, 3))
REFUSED = httpx2.ConnectError("refused")


@pytest.fixture
def reply(monkeypatch):
    """Script the replies: an exception, a leader's address, or None for success. Returns the ports contacted."""

    def install(*replies):
        ports = []

        def handle(request):
            outcome = replies[len(ports)]
            ports.append(request.url.port)
            if isinstance(outcome, Exception):
                raise outcome
            if outcome:
                return httpx2.Response(503, headers={http.LEADER_HEADER: outcome})
            return httpx2.Response(200, text="ok")

        monkeypatch.setattr(httpx2, "Client", partial(httpx2.Client, transport=httpx2.MockTransport(handle)))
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


def test_a_request_that_may_have_been_processed_is_not_repeated(reply):
    ports = reply(REFUSED, httpx2.ReadTimeout("slow"))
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

    def connect(where, *_, **__):
        hosts.append(where[0])
        raise ConnectionRefusedError

    monkeypatch.setattr("socket.create_connection", connect)
    for name in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://proxy.example:3128")
    monkeypatch.setenv("no_proxy", "localhost")
    with pytest.raises(UnreachableError):
        post(address)
    assert hosts == [contacted]
