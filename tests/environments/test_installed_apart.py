"""Installs the wheel with real pipx and `uv tool`, as a user who is not root, and runs jobs in another environment.

test_python_choice.py has the rules' other cases, without installing anything.
"""

import importlib.metadata
import json
import os
import pwd
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest
from tests.support import wheel_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PROBE = """\
import importlib.util, os, sys
import zrun.worker
leaked = [name for name in ("click", "fastapi", "numpy", "structlog") if importlib.util.find_spec(name)]
import users_own
os.write(1, f"prefix={sys.prefix} leaked={leaked} root={os.geteuid() == 0}\\n".encode())
sys.exit(os.path.exists("broken"))
"""
TOOL = """\
import subprocess, sys
sys.exit(subprocess.call([sys.executable, "-m", "torch.distributed.run", "--standalone", "probe.py"]))
"""
KEPT_VARIABLES = re.compile(r"PIP_.*|UV_.*|.*_PROXY|SSL_CERT_.*|REQUESTS_CA_BUNDLE|OMP_NUM_THREADS", re.IGNORECASE)


class User:
    """A home with the wheel, the installers, and a training environment that has nothing but torch."""

    def __init__(self, home):
        self.home = home
        self.train = home / "train"
        self.account = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self.variables = {name: value for name, value in os.environ.items() if KEPT_VARIABLES.fullmatch(name)}
        # As after `module load`: the ranks need this folder, and zrun's own processes would fail with it.
        self.variables |= {"HOME": str(home), "PYTHONPATH": str(home / "modules")}
        self.own(home)

    def own(self, folder):
        if self.account:
            os.chown(folder, self.account.pw_uid, self.account.pw_gid)

    def run(self, command, folder=None, *, active=True, code=0):
        """Run a shell command, with or without the training environment, and return its output."""
        path = [*([self.train / "bin"] if active else []), self.home / "bare/bin", "/usr/bin", "/bin"]
        identity = (
            {"user": self.account.pw_uid, "group": self.account.pw_gid, "extra_groups": []} if self.account else {}
        )
        done = subprocess.run(
            ["bash", "-ec", command],
            cwd=folder or self.home,
            env=self.variables | {"PATH": os.pathsep.join(map(str, path))},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            **identity,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    def ranks_in(self, output):
        """Return the number of ranks that have run probe.py. Fail unless all had the training environment alone."""
        found = re.findall(
            r"^(?:\[rank 0\] )?(prefix=.*)", output, re.MULTILINE
        )  # a verdict repeats lines, but indents them
        assert set(found) == {f"prefix={self.train} leaked=[] root=False"}, output
        assert "zrun: warning" not in output
        return len(found)


def link_or_copy(source, target):
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


@pytest.fixture(scope="module")
def user():
    with tempfile.TemporaryDirectory(prefix="zrun-user-") as home:  # pytest's folders are closed to other users
        user = User(Path(home))
        wheel_job.run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", home, cwd=wheel_job.ROOT)
        python = Path(sys.executable).resolve()
        user.run(f"""
            {python} -m venv --without-pip train
            {python} -m venv --without-pip bare
            {python} -m venv installers
            installers/bin/pip install --quiet --no-compile pipx uv
        """)
        site = wheel_job.site_of(user.train / "bin/python")
        for package in wheel_job.torch_only_packages():
            if package.is_dir():  # the user may be unable to reach this clone
                shutil.copytree(package, site / package.name, copy_function=link_or_copy)
            else:
                link_or_copy(package, site / package.name)
        (user.train / "bin/tool").write_text(f"#!{user.train}/bin/python\n{TOOL}")
        (user.train / "bin/tool").chmod(0o755)
        (user.home / "modules").mkdir()
        (user.home / "modules/users_own.py").touch()
        (user.home / "modules/msgspec.py").write_text("raise ImportError('built for another Python')\n")
        yield user


@pytest.fixture(scope="module")
def by_uv(user):
    """Without torch, as the manual advises."""
    user.run("echo torch > no-torch.txt; installers/bin/uv tool install --quiet --excludes no-torch.txt ./*.whl")
    assert not list(user.home.glob(".local/share/uv/tools/zrun/lib/*/site-packages/torch"))
    return user.home / ".local/bin/zrun"


@pytest.fixture(scope="module")
def by_pipx(user):
    """pipx insists on a torch. To save the download, it gets a wheel that lends it the training environment's."""
    version = importlib.metadata.version("torch").partition("+")[0]
    (user.home / "lent").mkdir()
    wheel = user.home / f"lent/torch-{version}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as files:
        files.writestr("torch.pth", f"{wheel_job.site_of(user.train / 'bin/python')}\n")
        files.writestr(
            f"torch-{version}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n"
        )
        files.writestr(f"torch-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        files.writestr(f"torch-{version}.dist-info/RECORD", "")
    user.run(f"""
        export PIPX_HOME=~/pipx PIPX_BIN_DIR=~/pipx-bin PIPX_DEFAULT_BACKEND=pip
        installers/bin/pipx install --quiet --preinstall {wheel} --pip-args=--no-compile ./*.whl
    """)
    return user.home / "pipx-bin/zrun"


@pytest.fixture
def project(user):
    folder = Path(tempfile.mkdtemp(dir=user.home))
    user.own(folder)
    (folder / "probe.py").write_text(PROBE)
    return folder


@pytest.mark.parametrize("installer", ["by_uv", "by_pipx"])
def test_a_script_gets_the_active_python_and_keeps_it_in_another_shell(user, project, installer, request):
    zrun = request.getfixturevalue(installer)
    refusal = user.run(f"{zrun} probe.py", project, active=False, code=2)
    assert f"{user.home}/bare/bin/python: torch is not installed" in refusal
    assert not (project / "runs").exists()

    (project / "broken").touch()
    failed = user.run(f"! {zrun} --nproc-per-node 1 --max-restarts 0 probe.py", project)
    assert user.ranks_in(failed) == 1
    assert f"zrun: the ranks run with {user.train}/bin/python\n" in failed
    (project / "broken").unlink()
    assert user.ranks_in(user.run(f"{zrun} resume", project, active=False)) == 1


@pytest.mark.parametrize("command", ["python probe.py", "tool"])
def test_a_command_gets_the_programs_of_the_users_shell(user, project, by_uv, command):
    output = user.run(f"{by_uv} {command}", project)
    assert user.ranks_in(output) == 1
    assert ("taking over the launch" in output) == (command == "tool")


@pytest.mark.parametrize("launch", ["python -m torch.distributed.run --standalone probe.py", "tool"])
def test_a_shell_script_may_activate_the_environment_itself(user, project, by_uv, launch):
    (project / "train.sh").write_text(f". {user.train}/bin/activate\n{launch}\n")
    output = user.run(f"{by_uv} bash train.sh", project, active=False)
    assert user.ranks_in(output) == 1
    assert "taking over the launch" in output


def test_a_job_file_trains_and_its_checkpoint_converts_without_a_second_torch(user, project, by_uv):
    shutil.copy(wheel_job.TOY, project)
    job = "name: toy\nnproc_per_node: 2\nrun: toy.py --steps 5\ncheckpoint: {every: 5 steps}\n"
    (project / "job.yaml").write_text(job)
    user.run(f"{by_uv} launch job.yaml", project)
    (verdict,) = project.glob("runs/*/verdict.json")
    assert json.loads(verdict.read_text())["state"] == "SUCCEEDED"
    user.run(f"{by_uv} ckpt export --format torch --to exported", project)
    assert list(project.glob("exported/*.pt"))
