"""Folders in ~/.cache that are slow to make and outlive a clone: compiled libraries and installed packages."""

import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CACHE = Path(os.environ.get("TEST_BUILD_CACHE") or Path.home() / ".cache" / "zrun-tests")


def cached(name, sources, make):
    """Return a folder of the cache, after `make(folder)` if these files have not been built yet."""
    digest = hashlib.sha256(b"".join(source.read_bytes() for source in sources)).hexdigest()[:12]
    folder = CACHE / f"{name}-{digest}"
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            partial = CACHE / f"{name}.partial"
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(partial)
            partial.mkdir()
            make(partial)
            partial.rename(folder)
    return folder


def installed(name, requirements):
    """A folder for PYTHONPATH with exactly the packages of a requirements file, and none of their dependencies."""

    def install(folder):
        print(f"installing {name} in {CACHE}", file=sys.stderr)
        options = ["--quiet", "--no-deps", "--no-compile", "--no-cache-dir", "--target", folder, "-r", requirements]
        with tempfile.TemporaryDirectory(dir=folder) as scratch:  # on the same file system, so that pip only renames
            env = os.environ | {"TMPDIR": scratch, "PIP_CONSTRAINT": str(requirements)}  # in place of pip.conf's pins
            subprocess.run([sys.executable, "-m", "pip", "install", *options], env=env, stdout=sys.stderr, check=True)

    return cached(f"{name}-{sys.implementation.cache_tag}", [requirements], install)
