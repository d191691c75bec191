"""One job meets a fault, a look at the dashboard, the commands, Ctrl-C, a damaged checkpoint and `zrun stop`.

Each function checks a claim of the README, and leaves the job training for the next.
"""

import json
import os
import shutil
import signal

import pytest
from playwright.sync_api import expect, sync_playwright
from tests.e2e.conftest import SCRIPTS

TOY = f"{SCRIPTS / 'toy.py'} --steps 800 --pause 0.25"


@pytest.mark.system("chromium")
@pytest.mark.timeout(900)
def test_the_job_ends_like_an_undisturbed_one(make_job, weights_of):
    expected = weights_of(TOY)
    job = make_job(TOY, fault="chained:1:4", memory="off")
    job.start()
    job.wait_for_step(1, attempt=2)
    the_dashboard_names_the_rank_that_raised(job)
    a_live_job_is_not_launched_twice_and_the_commands_see_it(job)
    ctrl_c_stops_after_a_save_from_which_resume_continues(job)
    a_flipped_byte_in_the_newest_checkpoint_sends_the_job_to_the_one_before(job)
    assert job.zrun("stop").returncode == 0
    assert job.finish() == 103, job.story()
    assert job.verdict["state"] == "STOPPED"
    job.hurry()
    done = job.zrun("resume", timeout=120)
    assert done.returncode == 0, done.stderr + job.story()
    assert len(job.verdict["attempts"]) == 5, job.story()
    assert job.weights() == expected


def the_dashboard_names_the_rank_that_raised(job):
    address = json.loads((job.run_dir / "coordinator.json").read_text())["address"]
    token = (job.run_dir / "token").read_text().strip()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-dev-shm-usage"])
        page = browser.new_page()
        page.goto(f"{address}/login#token={token}")
        page.wait_for_url(f"{address}/")
        page.goto(f"{address}/#/{job.run_dir.name}/incidents/1")
        expect(page.locator(".cause h2")).to_contain_text("rank 1 raised KeyError", timeout=60_000)
        expect(page.get_by_label("Where it happened")).to_contain_text("with_fault.py")
        browser.close()


def a_live_job_is_not_launched_twice_and_the_commands_see_it(job):
    job.wait_for_step(10, attempt=2)
    second = job.zrun("launch", "job.yaml")
    assert second.returncode == 2
    assert "live" in second.stderr
    listed = json.loads(job.zrun("ls", "--json").stdout)
    assert listed[0]["state"] == "RUNNING"
    described = json.loads(job.zrun("describe", "--json").stdout)
    assert described["spec"]["name"] == "toy"
    stacks = job.zrun("stacks")
    assert "toy.py" in stacks.stdout, stacks.stderr
    logs = job.zrun("logs", "--rank", "1", "--tail", "5")
    assert logs.stdout.count("[rank 1] step") == 5, logs.stdout


def ctrl_c_stops_after_a_save_from_which_resume_continues(job):
    reached = job.wait_for_step(13, attempt=2)["step"]
    os.killpg(job.launches[-1].pid, signal.SIGINT)
    assert job.finish() == 130, job.story()
    assert job.verdict["state"] == "STOPPED"
    saved = max(checkpoint["step"] for checkpoint in job.status()["checkpoints"])
    assert saved >= reached
    job.in_background("resume")
    job.wait_for_step(saved + 1, attempt=3)
    assert resumed(job, 3)["resumed_from"]["step"] == saved


def a_flipped_byte_in_the_newest_checkpoint_sends_the_job_to_the_one_before(job):
    due = job.status()["step"] // 10 * 10 + 20
    pid = job.ranks()[1]["pid"]
    newest = job.run_dir / "checkpoints" / f"step-{due:06}"
    job.until(f"the checkpoint of step {due}", (newest / "manifest.json").exists)
    job.wait_for_step(due + 2, attempt=3)
    shard = max(newest.glob("**/*.safetensors"), key=lambda path: path.stat().st_size)
    damaged = bytearray(shard.read_bytes())
    damaged[-3] ^= 1
    shard.write_bytes(damaged)
    os.kill(pid, signal.SIGKILL)
    attempt = resumed(job, 4)
    assert attempt["resumed_from"]["step"] == due - 10, job.story()
    (skipped,) = attempt["skipped"]
    assert newest.name in skipped["path"]
    assert shard.name in skipped["reason"], skipped


def resumed(job, number):
    """Wait until an attempt trains, and return its entry in the status."""

    def entry():
        return [one for one in job.status().get("attempts", []) if one["attempt"] == number and one["first_step"]]

    return job.until(f"the first step of attempt {number}", entry)[0]
