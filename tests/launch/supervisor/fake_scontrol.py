"""A fake scontrol program. Tests with real Slurm are in tests/clusters."""

from pathlib import Path

import pytest

AWAY = ("slurm_load_jobs error: Unable to contact slurm controller (connect failure)", 1)
GONE = ("slurm_load_jobs error: Invalid job id specified", 1)


def scontrol(folder: Path, monkeypatch: pytest.MonkeyPatch, *answers: tuple[str, int]) -> None:
    """Says one after the other, and the last one for ever."""
    for number, (text, code) in enumerate(answers):
        (folder / f"{number}").write_text(f"echo '{text}' >&{2 if code else 1}; exit {code}\n")
    program = folder / "scontrol"
    last = len(answers) - 1
    program.write_text(
        f"#!/bin/sh\ncd {folder}\nn=$(cat said 2>/dev/null || echo 0)\n"
        f"[ $n -lt {last} ] && echo $((n + 1)) > said\n. ./$n\n"
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
