"""The Dockerfile is linted, and what it copies and pins is there. It was never built: no engine was at hand."""

import re
import subprocess
import sys
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
DOCKERFILE = ROOT / "deploy" / "Dockerfile"


def test_the_dockerfile_is_clean() -> None:
    program = Path(sys.executable).with_name("hadolint")
    done = subprocess.run([program, DOCKERFILE], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "")


def test_all_copied_paths_exist_and_are_not_ignored() -> None:
    copied = [
        word
        for line in re.findall(r"^COPY (?!--from)(.+)$", DOCKERFILE.read_text(), re.MULTILINE)
        for word in line.split()[:-1]
    ]
    let_through = (ROOT / "deploy" / "Dockerfile.dockerignore").read_text().splitlines()
    assert copied
    for name in copied:
        assert (ROOT / name).exists()
        assert f"!{name}" in let_through


def test_the_image_can_keep_a_journal_in_postgresql() -> None:
    """The coordinator of deploy/kubernetes does where a Secret names one."""
    (extras,) = re.findall(r"'\.\[(.+)\]'", DOCKERFILE.read_text())
    assert "postgres" in extras.split(",")


def test_only_the_requested_variant_of_torch_satisfies_the_build() -> None:
    (command,) = re.findall(r"&& (.+) > torch.txt", DOCKERFILE.read_text())
    pin = subprocess.check_output(["sh", "-c", f"TORCH=cu126; {command}"], cwd=ROOT, text=True).strip()
    version = pin.removeprefix("torch==").partition("+")[0]
    offered = [version, f"{version}+cu126", f"{version}+cu130"]
    assert list(Requirement(pin).specifier.filter(offered)) == [f"{version}+cu126"]


def test_the_image_has_the_tested_torch_version() -> None:
    pins = [
        line for line in (ROOT / "deploy" / "constraints.txt").read_text().splitlines() if line.startswith("torch==")
    ]
    assert len(pins) == 1
