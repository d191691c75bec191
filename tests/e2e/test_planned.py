"""A launch plans what it starts: warnings before the first rank, and afterwards what the first steps really took."""

import json
from collections.abc import Callable

import pytest
from tests.e2e.conftest import SCRIPTS, Job

TOY = f"{SCRIPTS / 'toy.py'}"
PLAN = "plan: {params: 27B, strategy: ddp, optimizer: loop, memory: 80GB}\n"


@pytest.mark.long
@pytest.mark.e2e
def test_a_launch_warns_before_the_start_and_describe_holds_the_plan_against_twenty_steps(
    make_job: Callable[..., Job],
) -> None:
    job = make_job(f"{TOY} --steps 24 --pause 0.01", extra=PLAN)
    assert job.run(timeout=280) == 0, job.story()
    output = job.output()
    assert "it will run out of memory: ddp needs 486.00 GB of 80.00 GB per rank" in output
    assert output.index("run out of memory") < output.index("RUNNING")
    found = json.loads(job.zrun("describe", "--json").stdout)
    assert found["measured"]["params"] == 321
    assert found["plan"]["choice"] == "ddp"
    assert found["plan"]["peak_bytes"]["planned"] == 486_000_000_000
    assert found["plan"]["step_s"]["measured"] >= 0.01
    assert "planned and measured after 20 steps" in job.zrun("describe").stdout

    job.change(PLAN, "")  # the size is known from now on
    planned = json.loads(job.zrun("plan", "job.yaml", "--json").stdout)
    assert planned["params"] == 321
    assert "step-" in planned["model"]["source"]
