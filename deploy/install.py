"""Create `.venv` in the clone and install zrun with the tested package versions.

Uses only the standard library. After a failure, running it again continues where it stopped.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import importlib.metadata
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
import urllib.parse
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / os.environ.get("ZRUN_TESTS_VENV", ".venv")
"""tests/run names another folder if `.venv` has an older Python than the tests need."""
CONSTRAINTS = ROOT / "deploy" / "constraints.txt"
NEEDED_BYTES = 3 << 30
NEWEST_PYTHON = (3, 15)
"""The newest one for which the torch in constraints.txt has a wheel."""


def say(text: str) -> None:
    print(f"zrun install: {text}", file=sys.stderr, flush=True)


def stop(text: str, hint: str) -> None:
    say(f"{text}\n  -> {hint}")
    raise SystemExit(1)


def check_machine() -> None:
    """Check prerequisites before changing anything."""
    if sys.version_info < (3, 11):
        stop(f"python {sys.version.split()[0]} is too old", "use python 3.11 or newer (ZRUN_PYTHON=/path/to/it)")
    if importlib.util.find_spec("venv") is None or importlib.util.find_spec("ensurepip") is None:
        stop("this python has no venv module", "install it (Debian: apt install python3-venv) and run this again")
    if not os.access(ROOT, os.W_OK):
        stop(f"{ROOT} is not writable, and .venv belongs there", "clone into a folder of your own")
    free = shutil.disk_usage(ROOT).free
    if free < NEEDED_BYTES and not (VENV / "bin" / "python").exists():
        stop(
            f"{free >> 20} MiB free in {ROOT}; about {NEEDED_BYTES >> 20} MiB are needed",
            "free some space and run this again",
        )


def make_venv(*, system_torch: bool) -> None:
    if (VENV / "bin" / "python").exists() and (VENV / "pyvenv.cfg").exists():
        return
    say(f"first use: making {VENV}, which takes about 6 GB (1 GB with a CPU build of torch)")
    command = [sys.executable, "-m", "venv", *(["--system-site-packages"] if system_torch else []), str(VENV)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        shutil.rmtree(VENV, ignore_errors=True)
        stop(
            f"python -m venv failed: {(done.stderr or done.stdout).strip()[-400:]}", "fix the error and run this again"
        )
    if system_torch and sys.prefix != sys.base_prefix:
        _lend_packages()


def _lend_packages() -> None:
    """Expose this venv's packages to the new one, which would otherwise see only the base interpreter's."""
    ours = dict.fromkeys(sysconfig.get_path(name) for name in ("purelib", "platlib"))
    (site,) = (VENV / "lib").glob("python*/site-packages")
    (site / "made-from.pth").write_text("".join(f"{path}\n" for path in ours))


def importable_torch() -> str | None:
    """The version of a torch that this python already has, e.g. 2.9.1, if it is new enough."""
    code = "import importlib.metadata as m; print(m.version('torch'))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    version = done.stdout.strip()
    found = re.match(r"(\d+)\.(\d+)", version)
    return version if found and (int(found[1]), int(found[2])) >= (2, 6) else None


def is_usable_python() -> bool:
    """Whether this python can run zrun, and either can get the tested torch or does not need to."""
    if sys.version_info < (3, 11):
        return False
    return sys.version_info[:2] <= NEWEST_PYTHON or (VENV / ".zrun-ready").exists() or importable_torch() is not None


def pip(*arguments: str, quiet: bool = True) -> subprocess.CompletedProcess[str]:
    command = [str(VENV / "bin" / "python"), "-m", "pip", *arguments, "--disable-pip-version-check"]
    return subprocess.run(command, capture_output=quiet, text=True, check=False)


def index_options() -> list[str]:
    index = os.environ.get("ZRUN_TORCH_INDEX")
    return ["--extra-index-url", index] if index else []


def announce_torch(wanted: str) -> None:
    """Print which torch build pip will download, and its size."""
    done = pip("install", "--dry-run", "--no-deps", "--quiet", "--report", "-", *index_options(), wanted)
    try:
        item = json.loads(done.stdout)["install"][0]
    except (ValueError, KeyError, IndexError):
        return
    url = item["download_info"]["url"]
    name = urllib.parse.unquote(url.rsplit("/", 1)[-1])
    say(f"torch: {name} ({_size(url)})")
    if "cpu" not in name and sys.platform == "linux":
        say("  this may be the CUDA build with several GB of libraries; for a CPU build set ZRUN_TORCH_INDEX")


def _size(url: str) -> str:
    try:
        if url.startswith("file://"):
            size = Path(urllib.request.url2pathname(url[7:])).stat().st_size
        else:
            request = urllib.request.Request(url, method="HEAD")
            with urllib.request.urlopen(request, timeout=10) as answer:
                size = int(answer.headers["Content-Length"])
    except (OSError, ValueError, TypeError, KeyError):
        return "size unknown"
    return f"{size / 1e6:.0f} MB"


def constraints(system_torch: str | None) -> Path:
    """The tested versions, except for an installed torch and its dependencies.

    torch 2.6 requires one exact sympy. Given another, pip would resolve the conflict by downloading a different torch.
    """
    if system_torch is None:
        return CONSTRAINTS
    theirs = {"torch", *map(_package, importlib.metadata.requires("torch") or [])}
    pins = [line for line in CONSTRAINTS.read_text().splitlines() if _package(line) not in theirs]
    pins.append(f"torch=={system_torch}")
    own = VENV / "constraints.txt"
    own.write_text("\n".join(pins) + "\n")
    return own


def _package(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")


def install(extras: str, *, compile_now: bool) -> None:
    system_torch = importable_torch()
    make_venv(system_torch=system_torch is not None)
    if system_torch:
        say(f"using the torch {system_torch} that is already there")
    elif pip("show", "-q", "torch").returncode:
        pinned = next(line for line in CONSTRAINTS.read_text().splitlines() if line.startswith("torch=="))
        announce_torch(pinned)
    began = time.monotonic()
    say("installing" + (f" with the packages for {extras}" if extras else "") + ", a few minutes ...")
    target = f"{ROOT}[{extras}]" if extras else str(ROOT)
    options = index_options() + ([] if compile_now else ["--no-compile"])
    done = pip("install", "--quiet", "-c", str(constraints(system_torch)), *options, "-e", target)
    if done.returncode:
        print(done.stderr[-3000:], file=sys.stderr)
        stop("pip could not install everything", "fix the error above, then run this again to continue")
    say(f"ready after {time.monotonic() - began:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--extras", default="", help="an extra of pyproject.toml, for example test")
    parser.add_argument("--no-compile", action="store_true", help="compile modules when they are first imported")
    parser.add_argument("--check", action="store_true", help="only tell by the exit code whether this python will do")
    parser.add_argument("--has-torch", action="store_true", help="only tell whether this python has a usable torch")
    options = parser.parse_args()
    if options.has_torch:
        raise SystemExit(0 if importable_torch() else 1)
    if options.check:
        raise SystemExit(0 if is_usable_python() else 1)
    extras = options.extras
    check_machine()
    stamp = VENV / (f".zrun-ready-{extras}" if extras else ".zrun-ready")
    with (ROOT / ".venv.lock").open("w") as lock:
        with contextlib.suppress(OSError):  # a file system without locks
            fcntl.flock(lock, fcntl.LOCK_EX)  # serialize concurrent first runs
        newest = max(CONSTRAINTS.stat().st_mtime, (ROOT / "pyproject.toml").stat().st_mtime)
        if stamp.exists() and stamp.stat().st_mtime > newest:
            return
        install(extras, compile_now=not options.no_compile)
        stamp.touch()
        (VENV / ".zrun-ready").touch()


if __name__ == "__main__":
    main()
