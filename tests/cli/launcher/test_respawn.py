"""Which exit codes make `zrun agent --respawn` restart the agent."""

import subprocess
import sys
from pathlib import Path

import pytest

_KEEP = "import sys; from zrun.cli.launcher.respawn import respawn; sys.exit(respawn(sys.argv[1:]))"


@pytest.mark.parametrize(("variables", "lives"), [({"SLURM_JOB_ID": "7"}, 2), ({}, 1)])
def test_a_partitioned_agent_is_restarted_only_where_leftovers_are_cleaned_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], lives: int
) -> None:
    """A switch that is restarted takes longer than an agent waits; its allocation is still there."""
    agent = tmp_path / "agent"
    agent.write_text(f"#!/bin/sh\necho >> {tmp_path}/lives\n[ $(wc -l < {tmp_path}/lives) = 1 ] && exit 3\nexit 0\n")
    agent.chmod(0o755)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    done = subprocess.run([sys.executable, "-c", _KEEP, agent], check=False)
    assert (done.returncode, (tmp_path / "lives").read_text()) == (3 if lives == 1 else 0, "\n" * lives)
