"""The output of strays is stored after zrun has gone, without the job's secrets."""

import os
import subprocess

import pytest
from tests.e2e.conftest import until

from zrun.agent.shim.late_output import LateLog, start_copying
from zrun.core.strings.redact import Redactor


@pytest.mark.parametrize(("secrets", "shown"), [([], b"made up/\xff"), (["made up/\udcff"], b"[secret]")])
def test_an_error_is_stored_while_its_writer_lives(tmp_path, monkeypatch, secrets, shown):
    shells = []
    popen = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda *args, **kwargs: shells.append(popen(*args, **kwargs)))
    log = tmp_path / "background.log"
    reader, writer = os.pipe()
    start_copying(reader, None, LateLog(str(log), Redactor(secrets).forms))
    os.close(reader)
    expected = b"401 for %s\nretrying %s\n" % (shown, shown)
    with os.fdopen(writer, "wb", buffering=0) as stray:
        for piece in (b"401 for made up/\xff\nretrying made", b" up/\xff\n"):
            stray.write(piece)
        until("both lines are stored", lambda: log.exists() and log.read_bytes() == expected)
        stray.write(b"failed")
    assert shells[0].wait(60) == 0
    assert log.read_bytes() == expected + b"failed"
    assert log.stat().st_mode & 0o077 == 0
