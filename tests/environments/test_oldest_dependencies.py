"""The floors of pyproject.toml: they admit large training stacks, and zrun works on all of them at once."""

import subprocess
import sys

import pytest
from packaging.requirements import Requirement
from tests.environments import matrix
from tests.support import older_python, wheel_job
from tests.support.core.hook_targets import python_with_the_oldest_torch

# tests/environments/matrix.py covers old versions of torch. The other packages need a newer typing_extensions.
NOT_PINNED = {"torch", "typing_extensions"}
SUITES = [
    "tests/wire",
    "tests/spec",
    "tests/cli/commands",
    "tests/coordinator/journal",
    "tests/coordinator/api/test_openapi.py",
    "tests/coordinator/test_http_and_gate.py",
    "tests/coordinator/test_live_streams.py",
    "tests/coordinator/test_agents_and_stream.py",
    "tests/coordinator/server",
    "tests/cli/test_help.py",
    "tests/agent/net/test_client.py",
    "tests/agent/host/test_gpus.py",
    "tests/dashboard/test_pages.py",
]
# What `uv pip compile` chose for each stack, among the packages that it caps below their newest release, or that were a
# year old by then.
STACKS = {
    "llamafactory 0.9.5": "fastapi==0.163.2 starlette==0.52.1 pydantic==2.12.3 websockets==15.0.1",
    "llamafactory 0.9.3": "fastapi==0.128.0 starlette==0.50.0 pydantic==2.10.6 numpy==1.26.4 uvicorn==0.40.0",
    "ms-swift 3.11.3": "fastapi==0.128.0 starlette==0.50.0 pydantic==2.12.3 websockets==15.0.1 uvicorn==0.40.0",
    "vllm 0.36.0": "fastapi==0.136.3 numpy==2.3.5",
    "vllm 0.13.0": "fastapi==0.128.0 starlette==0.50.0 numpy==2.2.6 uvicorn==0.40.0 httptools==0.7.1 msgspec==0.20.0",
}


def requirements():
    return [Requirement(text) for text in older_python.PROJECT["dependencies"]]


def oldest_versions():
    return [
        f"{requirement.name}=={bound.version}"
        for requirement in requirements()
        for bound in requirement.specifier
        if bound.operator == ">=" and requirement.name not in NOT_PINNED
    ]


@pytest.mark.parametrize("stack", STACKS)
def test_zrun_accepts_the_versions_that_a_training_stack_has(stack):
    accepted = {requirement.name: requirement.specifier for requirement in requirements()}
    versions = dict(pin.split("==") for pin in STACKS[stack].split())
    assert [name for name, version in versions.items() if version not in accepted[name]] == []


@pytest.mark.system("micromamba")
@pytest.mark.extended
@pytest.mark.cold
@pytest.mark.timeout(1200)
def test_a_killed_job_resumes_on_the_oldest_pythons(tmp_path):
    """The command line, the coordinator and the agent run on their oldest Python, and the ranks on theirs."""
    assert older_python.PROJECT["requires-python"] == f">={older_python.VERSION}"
    result = matrix.check(f"{older_python.with_dependencies()},ranks={python_with_the_oldest_torch()}", tmp_path)
    assert result.startswith("Python 3.10.")


@pytest.mark.long
@pytest.mark.older_python
@pytest.mark.system("git")
@pytest.mark.timeout(1200)
def test_a_job_and_the_control_plane_tests_pass(tmp_path):
    assert sys.version_info[:2] == (3, 11), "the oldest versions have wheels only for the oldest supported Python"
    python = wheel_job.new_venv(tmp_path / "venv")
    install = [python, "-m", "pip", "install", "--quiet", "--no-compile"]
    # The remaining packages come from this environment, unless they do not suit the old versions.
    (wheel_job.site_of(python) / "remaining.pth").write_text(f"{wheel_job.packages()}\n")
    subprocess.run([*install, *oldest_versions()], check=True)
    subprocess.run([*install, "--no-deps", "--ignore-installed", f"git+file://{wheel_job.ROOT}"], check=True)

    wheel_job.launch([python.with_name("zrun")], tmp_path / "job", None)
    options = ["-q", "--tb=short", "--quick", "-m", "not long", f"--basetemp={tmp_path / 'tests'}"]
    # Old packages use what their newer neighbours have deprecated.
    options += ["-W", "ignore::DeprecationWarning", "-W", "ignore::PendingDeprecationWarning"]
    subprocess.run([python, "-m", "pytest", *options, *SUITES], cwd=wheel_job.ROOT, check=True)
