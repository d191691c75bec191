"""The installer reuses an existing torch. Nothing is downloaded."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
_MADE = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
import install
install.VENV = Path(sys.argv[2])
found = install.importable_torch()
install.make_venv(system_torch=found is not None)
print(found)
"""


@pytest.mark.parametrize(
    ("default", "has_torch", "chosen"),
    [(16, False, "3.15"), (16, True, "3.16"), (11, False, "3.15"), (11, True, "3.11")],
)
def test_the_python_that_has_torch_is_chosen_or_else_that_of_the_tests(tmp_path, default, has_torch, chosen):
    shutil.copy(ROOT / "zrun", tmp_path)
    for name, minor in (("python3", default), ("python3.15", 15), ("python3.12", 12)):
        # It runs the real check as that version, and prints its version in place of an installation.
        (tmp_path / name).write_text(f"""#!{sys.executable}
import sys
sys.path.insert(0, "{ROOT / "deploy"}")
import install
if len(sys.argv) == 2:
    sys.exit("3.{minor}")
sys.version_info = (3, {minor}, 0)
install.VENV = install.Path("{tmp_path / ".venv"}")
install.importable_torch = lambda: "2.16.0" if {has_torch} else None
del sys.argv[0]
install.main()
""")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "dirname").symlink_to("/usr/bin/dirname")
    done = subprocess.run([tmp_path / "zrun"], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert done.stderr.strip() == chosen


def test_the_torch_of_an_active_environment_is_used_and_not_fetched_again(tmp_path: Path) -> None:
    active, made = tmp_path / "active", tmp_path / "made"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", active], check=True)
    (site,) = active.glob("lib/python*/site-packages")
    (site / "torch.py").write_text("here = 1\n")
    (site / "torch-2.9.1.dist-info").mkdir()
    (site / "torch-2.9.1.dist-info" / "METADATA").write_text(
        "Metadata-Version: 2.1\nName: torch\nVersion: 2.9.1+cu128\n"
    )
    command: list[str | Path] = [active / "bin" / "python", "-c", _MADE, ROOT / "deploy", made]
    done = subprocess.run(command, capture_output=True, text=True, env={"PATH": "/usr/bin:/bin"}, check=False)
    assert done.stdout == "2.9.1+cu128\n", done.stderr
    seen: list[str | Path] = [made / "bin" / "python", "-c", "import torch; print(torch.here)"]
    assert subprocess.run(seen, capture_output=True, text=True, env={}, check=True).stdout == "1\n"
