"""Follows docs/tutorial.md: runs its console blocks and checks the output that it shows."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TUTORIAL = ROOT / "docs" / "tutorial.md"
GLOO_ABORT = "terminate called without an active exception"
"""The tutorial says that torchrun may end so. The weights are still compared."""


def run_shell(command, directory):
    return subprocess.run(
        ["bash", "-c", command],
        cwd=directory,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=240,
        check=False,
    )


@pytest.mark.e2e
@pytest.mark.long
def test_the_tutorial_works_as_written(tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    commands = []
    for block in re.findall(r"^```console\n(.*?)^```", TUTORIAL.read_text(), re.MULTILINE | re.DOTALL):
        commands += [entry.splitlines() for entry in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]]
    assert any(command.startswith("zrun bash") for command, *_ in commands)

    try:
        for command, *shown in commands:
            result = run_shell(command, tmp_path)
            print(f"$ {command}\n{result.stdout}")
            aborted = command.startswith("bash") and GLOO_ABORT in result.stdout
            assert result.returncode == 0 or aborted, command
            for line in shown:
                pattern = ".*".join(re.escape(part.strip()) for part in line.split("..."))
                assert re.search(pattern, result.stdout), f"`{command}` did not print {line!r}"
    except BaseException:
        run_shell("zrun stop --now", tmp_path)  # a job outlives the command that launched it
        raise
