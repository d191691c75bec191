"""Outages are recognized from the errors of real clients, servers and file systems, also in another process."""

import asyncio
import errno
import gzip
import multiprocessing
import os
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest
import torch
from tests.support.outages import mounted_storage, running_server
from tests.support.servers import free_ports
from torch._utils import ExceptionWrapper

from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.settings import RankSettings
from zrun.watch.errors import failed_requests, sample_hooks
from zrun.watch.errors.report import describe
from zrun.watch.hook_installer import install_feature
from zrun.watch.rank.context import RankContext

AMPLE_S = 120
"""A timeout is an outage too, so only the test of a silent server may reach one."""


def with_urllib(url, timeout_s=AMPLE_S):
    try:
        with urllib.request.urlopen(url, timeout=timeout_s) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()  # it holds the response
        raise


def with_requests(url, timeout_s=AMPLE_S):
    import requests

    requests.get(url, timeout=timeout_s).raise_for_status()


def with_retries(url, timeout_s=AMPLE_S):
    import requests

    with requests.Session() as session:
        retries = requests.adapters.Retry(1, status_forcelist=[429, 500, 503])
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retries))
        session.get(url, timeout=timeout_s).raise_for_status()


def with_httpx(url, timeout_s=AMPLE_S):
    import httpx2

    httpx2.get(url, timeout=timeout_s).raise_for_status()


def with_fsspec(url, timeout_s=AMPLE_S):
    import aiohttp
    import fsspec

    files = fsspec.filesystem("http", client_kwargs={"timeout": aiohttp.ClientTimeout(timeout_s)})
    with files.open(f"{url}/data") as file:
        file.read()


def with_botocore(url, timeout_s=AMPLE_S):
    import botocore.config
    import botocore.session

    config = botocore.config.Config(
        signature_version=botocore.UNSIGNED, read_timeout=timeout_s, retries={"max_attempts": 0}
    )
    client = botocore.session.get_session().create_client("s3", "us-east-1", endpoint_url=url, config=config)
    client.get_object(Bucket="bucket", Key="data")["Body"].read()


def with_s3fs(url, timeout_s=AMPLE_S):
    import s3fs

    config = {"read_timeout": timeout_s, "retries": {"max_attempts": 0}}
    files = s3fs.S3FileSystem(anon=True, endpoint_url=url, config_kwargs=config, client_kwargs={"region_name": "x"})
    files.retries = 1
    files.cat_file("bucket/data")


CLIENTS = [with_urllib, with_requests, with_retries, with_httpx, with_fsspec, with_botocore, with_s3fs]


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.fixture
def server():
    with running_server() as running:
        yield running


def outage_of(act):
    """Return the finding, which must be the same if a loader worker passes on only the error's traceback."""
    try:
        act()
    except Exception as error:
        found, wrapper = describe(error)["outage"], ExceptionWrapper(where="in DataLoader worker process 0")
    else:
        pytest.fail("nothing was raised")
    with pytest.raises((wrapper.exc_type, RuntimeError)) as reraised:
        wrapper.reraise()
    assert describe(reraised.value)["outage"] == found, wrapper.exc_msg
    return found


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("fault", [429, 500, 503, "reset", "hang-up", "cut"])
def test_a_failing_server_is_an_outage(server, client, fault):
    server.fault = fault
    assert outage_of(partial(client, server.url)) == "server"


@pytest.mark.parametrize("client", CLIENTS)
def test_a_silent_server_and_a_closed_port_are_outages(server, client):
    server.fault = "silence"
    assert outage_of(partial(client, server.url, timeout_s=0.3)) in ("server", "timeout")
    assert outage_of(partial(client, f"http://127.0.0.1:{free_ports(1)[0]}")) == "server"


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("status", [400, 403, 404])
def test_a_refused_request_is_none(server, client, status):
    server.fault = status
    assert outage_of(partial(client, server.url)) is None


@pytest.mark.parametrize(("code", "status", "outage"), [("SlowDown", 503, "server"), ("ExpiredTicket", 400, None)])
@pytest.mark.parametrize("client", [with_botocore, with_s3fs])
def test_an_object_store_answers_with_codes(server, client, code, status, outage):
    server.fault, server.body = status, f"<Error><Code>{code}</Code><Message>No</Message></Error>".encode()
    assert outage_of(partial(client, server.url)) == outage


@pytest.mark.parametrize("client", [with_urllib, with_requests, with_httpx, with_fsspec])
def test_a_name_that_does_not_resolve_is_an_outage(client, monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: resolve("data", 80, flags=socket.AI_NUMERICHOST))
    monkeypatch.setenv("no_proxy", "localhost")
    assert outage_of(partial(client, "http://localhost:1")) == "server"


@pytest.mark.parametrize("client", [with_urllib, with_requests, with_fsspec, with_botocore])
def test_an_untrusted_certificate_is_none(client):
    import trustme

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("127.0.0.1").configure_cert(context)
    with running_server(tls=context) as server:
        assert outage_of(partial(client, server.url.replace("http", "https"))) is None


@pytest.fixture
def _watching_requests(monkeypatch):
    import aiohttp

    monkeypatch.setattr(failed_requests, "_failed_at", {})
    hooks = install_feature(RankContext(0, 1, 1, RankSettings()), FEATURES["failed-requests"], aiohttp)
    yield
    hooks.remove()


def require_file(url):
    import fsspec

    if not fsspec.filesystem("http").isfile(f"{url}/data"):
        raise FileNotFoundError(url)


@pytest.mark.usefixtures("_watching_requests")
def test_a_failure_that_fsspec_takes_for_a_missing_file_is_an_outage_until_the_server_answers(server):
    server.fault = 500
    assert outage_of(partial(require_file, server.url)) == "server"
    assert outage_of(lose_peer) is None
    server.fault = 404
    assert outage_of(partial(require_file, server.url)) is None
    assert outage_of(partial(require_file, f"http://127.0.0.1:{free_ports(1)[0]}")) == "server"


@pytest.mark.usefixtures("_watching_requests")
def test_a_failure_that_the_script_has_coped_with_excuses_no_bug(server):
    import aiohttp

    async def report():
        async with aiohttp.request("GET", server.url) as response:
            return response.status

    server.fault = 500
    assert asyncio.run(report()) == 500
    assert outage_of(partial(int, "x")) is None


@pytest.mark.system("root")
def test_the_errors_of_a_file_system(tmp_path):
    import numpy as np

    with mounted_storage(tmp_path) as storage:
        torch.save(torch.ones(3), storage.source / "data")
        file = storage.path / "data"
        assert torch.load(file).tolist() == [1, 1, 1]
        readers = [file.read_bytes, partial(torch.load, file), partial(np.load, file)]
        for number in (errno.EIO, errno.ESTALE, errno.ETIMEDOUT):
            storage.fail(number)
            assert [outage_of(reader) for reader in readers] == ["storage"] * 3
        storage.fail(errno.EIO)
        assert outage_of(partial(torch.from_file, str(file), size=1)) == "storage", "native code names only the text"
        storage.fail(errno.EACCES)
        assert outage_of(file.read_bytes) is None
        storage.daemon.kill()
        storage.daemon.wait()
        assert outage_of(file.read_bytes) == "storage"


def read_failing_disk():
    raise OSError(errno.EIO, os.strerror(errno.EIO), "data.npy")


def wrap_error():
    try:
        read_failing_disk()
    except OSError as error:
        raise ValueError("cannot load the sample") from error


def hide_error():
    try:
        read_failing_disk()
    except OSError:
        raise ValueError("cannot load the sample") from None


def test_a_wrapped_error_is_an_outage():
    assert outage_of(wrap_error) == "storage"


def test_a_mirror_that_is_down_is_an_outage_after_a_refusal(server):
    def try_both():
        try:
            with_requests(server.url)
        except OSError:
            with_requests(f"http://127.0.0.1:{free_ports(1)[0]}")

    server.fault = 404
    assert outage_of(try_both) == "server"


def test_a_forked_worker_passes_on_a_cause_that_the_traceback_hides():
    wrapper = ExceptionWrapper.__new__(ExceptionWrapper)
    try:
        hide_error()
    except ValueError:
        sample_hooks._wrap(ExceptionWrapper.__init__, wrapper)
    with pytest.raises(ValueError, match="cannot load") as raised:
        sample_hooks._reraise(ExceptionWrapper.reraise, wrapper)
    assert describe(raised.value)["outage"] == "storage"


@pytest.mark.forks
@pytest.mark.parametrize("act", [wrap_error, partial(socket.create_connection, ("127.0.0.1", 0))])
def test_a_process_pool_passes_on_an_outage(act):
    context = multiprocessing.get_context("fork")
    with ProcessPoolExecutor(1, context) as executor, context.Pool(1) as pool:
        for result in (executor.submit(act).result, pool.apply_async(act).get):
            with pytest.raises((ValueError, OSError)) as raised:
                result()
            assert describe(raised.value)["outage"] is not None


def lose_process():
    ours, theirs = multiprocessing.Pipe()
    with ours:
        ours.send("unread")
        theirs.close()
        ours.recv()


def lose_child():
    with subprocess.Popen(["true"], stdin=subprocess.PIPE, bufsize=0) as child:
        child.wait()
        child.stdin.write(b"frame")


def lose_peer():
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    peer = torch.distributed.TCPStore("127.0.0.1", store.port)
    del store
    peer.get("key")


@pytest.mark.parametrize("act", [lose_process, lose_child, lose_peer])
def test_a_lost_peer_is_none(act):
    assert outage_of(act) is None


def test_a_corrupt_or_missing_file_is_none(tmp_path):
    torch.save(torch.ones(300), file := tmp_path / "data")
    file.write_bytes(file.read_bytes()[:700])
    readers = [partial(torch.load, file), partial(gzip.decompress, file.read_bytes()), (tmp_path / "x").read_bytes]
    assert [outage_of(reader) for reader in readers] == [None] * 3


def test_an_exception_whose_attributes_fail_is_still_reported():
    class BrokenError(Exception):
        response = property(lambda _: 1 / 0)

    assert describe(BrokenError("why"))["message"] == "why"
