"""Build the wheel, install it elsewhere, type-check a script and run a job with it; and run one whose ranks have nothing but torch.

Both with the packages at hand (no downloads beyond what ./tests/run installed): the new environments see this one's
packages by a .pth file, but never this checkout.
"""

import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOY = ROOT / "tests" / "e2e" / "scripts" / "toy.py"
TORCH_ONLY = (
    "torch",
    "torchgen",
    "functorch",
    "nvidia",
    "typing_extensions",
    "sympy",
    "mpmath",
    "networkx",
    "jinja2",
    "markupsafe",
    "filelock",
    "fsspec",
    "setuptools",
    "_distutils_hack",
)
"""torch and what its own metadata requires; no numpy."""


def run(*command: str | Path, **options: object) -> subprocess.CompletedProcess[str]:
    done = subprocess.run([str(c) for c in command], capture_output=True, text=True, check=False, **options)  # type: ignore[call-overload]
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}")
    return done  # type: ignore[no-any-return]


def packages() -> Path:
    return Path(importlib.metadata.distribution("torch").locate_file(""))


def torch_only_packages() -> list[Path]:
    return [one for one in packages().iterdir() if one.name.lower().split("-")[0].removesuffix(".py") in TORCH_ONLY]


def new_venv(where: Path) -> Path:
    venv.create(where, symlinks=True)
    return where / "bin" / "python"


def site_of(python: Path) -> Path:
    return Path(run(python, "-c", "import site; print(site.getsitepackages()[0])").stdout.strip())


def launch(zrun: list[str | Path], folder: Path, python: Path | None) -> None:
    folder.mkdir()
    shutil.copy(TOY, folder / "toy.py")
    extra = f"python: {python}\n" if python else ""
    (folder / "job.yaml").write_text(
        f"name: wheel\nnproc_per_node: 2\nrun: toy.py --steps 12\ncheckpoint: {{every: 5 steps}}\n{extra}"
    )
    env = {k: v for k, v in os.environ.items() if not k.startswith(("ZRUN_", "PYTHON"))}
    env["XDG_STATE_HOME"] = str(folder / "state")
    run(*zrun, "launch", "job.yaml", cwd=folder, env=env, timeout=180)
    found = next((folder / "runs").glob("*/verdict.json"))
    state = json.loads(found.read_text())["state"]
    assert state == "SUCCEEDED", state
    assert list(found.parent.glob("checkpoints/step-000010/manifest.json")), "no checkpoint"


def check_types(python: Path, folder: Path) -> None:
    """mypy, as a user runs it, accepts the guide's loop and finds a misspelled member of each public class."""
    folder.mkdir()
    shutil.copy(ROOT / "examples" / "epochs" / "train.py", folder)
    classes = ["Loader", "SaveAdapter", "SaveRequests", "EngineAdapter"]
    mistakes = ["worker.Session().stepz()", *(f"worker.{name}.stepz" for name in classes)]
    (folder / "mistakes.py").write_text("\n".join(["import zrun.worker as worker", *mistakes]))

    # Checking torch takes most of the time. The source's check has other options, so the two cannot share a cache.
    cache = ROOT / os.environ.get("MYPY_CACHE_DIR", ".mypy_cache") / "wheel"
    mypy = [sys.executable, "-m", "mypy", "--python-executable", python, "--cache-dir", cache]
    done = subprocess.run([*mypy, "train.py", "mistakes.py"], cwd=folder, capture_output=True, text=True, check=False)
    errors = [line for line in done.stdout.splitlines() if ": error: " in line]
    assert len(errors) == len(mistakes), done.stdout + done.stderr
    assert all('has no attribute "stepz"' in error for error in errors), done.stdout


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        there = Path(name)
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", there / "dist", cwd=ROOT)
        wheel = next((there / "dist").glob("*.whl"))
        python = new_venv(there / "installed")
        run(
            sys.executable, "-m", "pip", "--python", python, "install", "--no-deps", "--no-index", "--no-compile", wheel
        )
        # Everything but zrun itself comes from here; the editable install's own .pth files are not read this way.
        (site_of(python) / "dependencies.pth").write_text(f"{packages()}\n")
        where = run(python, "-c", "import zrun.core.ids as m; print(m.__file__)", cwd=there).stdout
        assert str(there) in where, f"not the wheel's: {where}"
        check_types(python, there / "typed")
        launch([there / "installed" / "bin" / "zrun"], there / "from-wheel", None)
        print("2 passed: the installed wheel has types, and ran a job")

        bare = new_venv(there / "torch-only")
        there_site = site_of(bare)
        for package in torch_only_packages():
            (there_site / package.name).symlink_to(package)
        missing = run(bare, "-c", "import importlib.util as u; print(u.find_spec('numpy'))", cwd=there).stdout.strip()
        assert missing == "None", "numpy is there"
        launch([sys.executable, "-m", "zrun.cli.main"], there / "with-torch-only", bare)
        print("3 passed, 0 failed")


if __name__ == "__main__":
    main()
