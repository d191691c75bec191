"""Pytest plugin that chooses between forked and cold starts, and the functions that start a process accordingly.

In the folders of FORKING, every `python -m torch.distributed.run` forks its workers, including the agent's. Everywhere,
`popen` and `run` fork from a server of this pytest process. Neither happens in a test marked `cold`, or with `--cold`.
"""

import contextlib
import os
import socket
import subprocess
import sys
import types
from pathlib import Path

import pytest
from tests.forking import fork_server

FOLDER = Path(__file__).resolve().parent
FORKING = (
    "tests/device/",
    "tests/e2e/",
    "tests/errors/",
    "tests/examples/",
    "tests/forking/",
    "tests/golden/",
    "tests/integrations/",
    "tests/null_gpu/",
    "tests/watch/",
    "tests/worker/",
)
COLD = ("tests/transparency/",)
_ROOT = FOLDER.parents[1]
_MAY_DIFFER = ("OMP_NUM_THREADS", "PYTHONPATH", "PYTHONUNBUFFERED")
"""Each combination of these gets a server. A test that changes another start-up variable gets a cold start."""

_servers = {}
_session_variables = {}
_state = types.SimpleNamespace(allowed=False, forking=False)


def pytest_addoption(parser):
    parser.addoption("--cold", action="store_true", help="fork no process: every rank imports torch itself")


def pytest_configure(config):
    config.addinivalue_line("markers", "cold: its processes start as a user's do, and none is forked")
    _state.allowed = fork_server.supported() and not config.getoption("--cold")


def pytest_collection_finish():
    _session_variables.update(fork_server.startup_variables(os.environ))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item, nextitem):
    """A hook and not a fixture, so that it also covers the module's fixtures that this test sets up."""
    cold = item.get_closest_marker("cold") or item.nodeid.startswith(COLD)
    with contextlib.nullcontext() if cold else forked(jobs=item.nodeid.startswith(FORKING)):
        result = yield
    if nextitem is None or nextitem.path != item.path:
        # Importing Lightning sets such a variable, which would make every later start of this process cold.
        for name in fork_server.startup_variables(os.environ).keys() - _session_variables.keys():
            del os.environ[name]
    return result


@contextlib.contextmanager
def forked(*, jobs=True):
    """Fork within this block. A cold test uses it for the run that it compares with."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_state, "forking", _state.allowed)
        if _state.allowed and jobs and "TEST_FORK_RANKS" not in os.environ:
            patch.setenv("TEST_FORK_RANKS", "1")
            patch.setenv("PYTHONPATH", str(FOLDER), prepend=os.pathsep)
        yield


def pytest_unconfigure():
    for process, server in _servers.values():
        server.connection.shutdown(socket.SHUT_RDWR)  # a loader's worker that a test has forked may still hold it
        server.connection.close()
        process.wait()


def popen(args, *, modules=fork_server.TORCH, **options):
    """subprocess.Popen for a Python program that imports `modules`."""
    env = os.environ if options.get("env") is None else options["env"]
    wasted = modules == fork_server.TORCH and "torch.distributed.run" not in args
    wasted = wasted and not fork_server.scripts_use_torch(args, options.get("cwd") or ".")
    return fork_server.Popen(args, server=None if wasted else _server(modules, env), **options)


def run(args, *, timeout=None, **options):
    """Like subprocess.run with `capture_output` and `text`."""
    with popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options) as process:
        try:
            output = process.communicate(timeout=timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(args, process.returncode, *output)


def _server(modules, env):
    variables = fork_server.startup_variables(env)
    changed = {name for name, value in variables.items() - _session_variables.items() if name not in _MAY_DIFFER}
    known_paths = {"", str(FOLDER), str(_ROOT), *_session_variables.get("PYTHONPATH", "").split(os.pathsep)}
    if not _state.forking or changed or not known_paths.issuperset(env.get("PYTHONPATH", "").split(os.pathsep)):
        return None
    key = (modules, *sorted(variables.items()))
    if key in _servers and _servers[key][0].poll() is not None:
        _servers.pop(key)[1].connection.close()
    if key not in _servers:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, contextlib.ExitStack() as on_failure:
            on_failure.callback(ours.close)  # --no-processes refuses the start
            program = "from tests.forking.fork_server import main; main()"
            process = subprocess.Popen(
                [sys.executable, "-c", program, str(theirs.fileno()), *modules],
                env={name: os.environ[name] for name in ("HOME", "PATH") if name in os.environ} | variables,
                cwd=_ROOT,
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
            on_failure.pop_all()
        _servers[key] = process, fork_server.Server(ours, variables)
    return _servers[key][1]
