"""`zrun launch --on ssh`: agents on hosts behind a real sshd, whatever becomes of their connections."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.clusters.sshd import Sshd
from tests.e2e.conftest import SCRIPTS

MakeJob = Callable[..., Any]
HOSTS = "nodes: 2\nplacement: {hosts: [a, b]}\n"


def over_ssh(make_job: MakeJob, sshd: Sshd, steps: int, extra: str = HOSTS) -> Any:
    run = f"{SCRIPTS / 'toy.py'} --steps {steps} --pause 0.1"
    return make_job(run, nproc=1, extra=extra, env={"ZRUN_SSH": sshd.command})


@pytest.mark.long
def test_a_job_runs_on_two_hosts_and_nothing_of_it_stays_there(make_job: MakeJob, sshd: Sshd) -> None:
    job = over_ssh(make_job, sshd, 20)
    assert job.run("--on", "ssh", timeout=900) == 0, job.story()
    assert job.verdict["attempts"][0]["nodes"] == ["a", "b"]
    job.until("no process left on the hosts", lambda: not sshd.served() and not job.marked(), 120)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_broken_connection_costs_nothing(make_job: MakeJob, sshd: Sshd) -> None:
    job = over_ssh(make_job, sshd, 200)
    job.start("--on", "ssh")
    job.wait_for_step(10, within_s=900)
    sessions = sshd.sessions("--node b")
    assert sessions
    for session in sessions:
        os.kill(session, signal.SIGKILL)
    assert job.finish(1800) == 0, job.story()
    assert (len(job.verdict["attempts"]), job.verdict["incidents"]) == (1, [])
    job.until("no process left on the hosts", lambda: not sshd.served() and not job.marked(), 120)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_hosts_are_left_clean_when_the_launching_machine_is_gone(make_job: MakeJob, sshd: Sshd) -> None:
    job = over_ssh(make_job, sshd, 3000, "placement: {hosts: [a]}\npreempt: {grace: 10s}\n")
    job.start("--on", "ssh")
    job.wait_for_step(10, within_s=900)
    for pid in set(job.processes()) - set(sshd.served()) - set(job.marked()):
        os.kill(pid, signal.SIGKILL)
    job.until("no process left on the hosts", lambda: not sshd.served() and not job.marked(), 600)


def test_hosts_that_cannot_be_used_are_named_before_anything_is_started(make_job: MakeJob, tmp_path: Path) -> None:
    there = tmp_path / "ssh"
    there.write_text(
        "#!/bin/sh\ncase \"$*\" in\n  *-G*) echo hostname 127.0.0.1;;\n  *' old '*) echo 'zrun 0.0.1 (commit 0123abcd)';;\n"
        "  *) echo 'connect to host away: refused' >&2; exit 255;;\nesac\n"
    )
    there.chmod(0o755)
    job = make_job(
        str(SCRIPTS / "toy.py"),
        nproc=1,
        env={"ZRUN_SSH": str(there)},
        extra="nodes: 2\nplacement: {hosts: [old, away]}\n",
    )
    refused = job.zrun("launch", "job.yaml", "--on", "ssh", timeout=300)
    assert refused.returncode == 2
    assert "old: has zrun 0.0.1," in refused.stderr
    assert "away: ssh: connect to host away: refused" in refused.stderr
    assert not (job.folder / "runs").exists()
