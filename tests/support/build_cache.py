"""Folders in ~/.cache that are slow to make and outlive a clone: compiled libraries, installed packages, reference runs."""

import contextlib
import fcntl
import functools
import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CACHE = Path(os.environ.get("TEST_BUILD_CACHE") or Path.home() / ".cache" / "zrun-tests")


def cached(name, sources, make, facts=(), *, movable=True):
    """Return a folder of the cache, after `make(folder)` if none has been made from these files and facts yet.

    A folder whose files name its path, as an environment's scripts do, is not `movable`.
    """
    contents = [*(source.read_bytes() for source in sources), *(repr(fact).encode() for fact in facts)]
    digest = hashlib.sha256(b"".join(contents)).hexdigest()[:12]
    folder = CACHE / f"{name}-{digest}"
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = CACHE / (f"{name}.partial" if movable else f"{folder.name}.files")
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(partial)
            partial.mkdir()
            make(partial)
            if movable:
                partial.rename(folder)
            else:
                folder.symlink_to(partial.name)
    return folder if movable else folder.resolve()


@functools.cache
def installed_libraries():
    return sorted({f"{one.name} {one.version}" for one in importlib.metadata.distributions()})


def numerical_facts():
    """What decides a training's last bits apart from its script: Python, the libraries and the processor."""
    processor = re.findall(r"^(?:model name|flags|Features)\s*:.*", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return sys.version, installed_libraries(), sorted(set(processor))


def read_pins(requirements):
    """Package -> version, for a file whose requirements are all `NAME==VERSION`."""
    return dict(re.findall(r"^([\w.-]+)==(\S+)", requirements.read_text(), re.MULTILINE))


def installed(name, requirements, *, python=sys.executable, without=()):
    """A folder for `python`'s PYTHONPATH with the packages of a requirements file, and none of their dependencies."""
    pins = [f"{package}=={version}" for package, version in read_pins(requirements).items() if package not in without]

    def install(folder):
        print(f"installing {name} in {CACHE}", file=sys.stderr)
        options = ["--quiet", "--no-deps", "--no-compile", "--no-cache-dir", "--target", folder, *pins]
        with tempfile.TemporaryDirectory(dir=folder) as scratch:  # on the same file system, so that pip only renames
            env = os.environ | {"TMPDIR": scratch, "PIP_CONSTRAINT": str(requirements)}  # in place of pip.conf's pins
            subprocess.run([python, "-m", "pip", "install", *options], env=env, stdout=sys.stderr, check=True)

    tag = sys.implementation.cache_tag
    if python != sys.executable:
        tag = subprocess.check_output([python, "-c", "import sys; print(sys.implementation.cache_tag)"], text=True)
    return cached(f"{name}-{tag.strip()}", [requirements], install, facts=without)
