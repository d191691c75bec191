"""The default run skips exactly the tests that would start a process, however they do it, and starts none."""

import re
import subprocess
import sys
import tomllib

from tests.support.plugins.no_processes import STORY

TESTS = """
import asyncio, multiprocessing, os, subprocess, threading
from pathlib import Path
import pytest

START = ["touch", "started"]

@pytest.fixture(scope="module")
def server():
    try:
        subprocess.run(START)
    except BaseException:
        raise RuntimeError("the server is not up")

@pytest.fixture
def cleaning():
    yield
    subprocess.run(["touch", "cleaned"])
    assert False, "the stopped test has left a mess"

def test_skips_subprocess(cleaning):
    subprocess.run(START)

def test_skips_shell():
    os.system("touch started")

@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_skips_multiprocessing(method):
    multiprocessing.get_context(method).Process(target=Path("started").touch).start()

def test_skips_thread():
    threading.Thread(target=subprocess.run, args=[START]).start()
    threading.Event().wait()

def test_skips_task():
    async def main():
        asyncio.create_task(asyncio.create_subprocess_exec(*START))
        await asyncio.Event().wait()
    asyncio.run(main())

def test_skips_caught():
    with pytest.raises(BaseException):
        subprocess.run(START)

def test_skips_shared_fixture(server):
    pass

def test_passes_between():
    pass

def test_skips_shared_fixture_again(server):
    pass

def test_passes_import():
    import probing

def test_fails():
    assert False
"""


def test_only_the_tests_that_start_a_process_are_skipped(tmp_path, pytestconfig):
    (tmp_path / "test_inner.py").write_text(TESTS)
    (tmp_path / "probing.py").write_text("import subprocess; subprocess.run(['true'])")
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npythonpath = {pytestconfig.rootpath}\n")
    plugins = ["--disable-plugin-autoload", "-p", "xdist", "-p", "timeout", "-p", "tests.support.plugins.no_processes"]
    command = [sys.executable, "-m", "pytest", *plugins, "--no-processes", "-v", "-n", "1", "--timeout", "60"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    outcomes = set(re.findall(r"%\] (\w+) test_inner.py::test_([a-z]+)", done.stdout))
    assert outcomes == {("SKIPPED", "skips"), ("PASSED", "passes"), ("FAILED", "fails")}, done.stdout + done.stderr
    assert "1 failed, 2 passed, 9 skipped" in done.stdout
    assert [(tmp_path / name).exists() for name in ("started", "cleaned")] == [False, True]


def test_the_exempt_story_is_a_claim_so_that_it_cannot_be_renamed_unnoticed(pytestconfig):
    claims = tomllib.loads((pytestconfig.rootpath / "tests/claims.toml").read_text())
    assert STORY.removeprefix("tests/") in claims.values()
