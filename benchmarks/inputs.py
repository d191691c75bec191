"""What the record of a job's inputs adds to imports and to a loader: `python -m benchmarks.inputs [--pairs N]`.

A script imports 3,000 modules of its project, which have 90 lines each and their bytecode. A loader's worker then
opens and reads 20,000 small files. Both count their own CPU time. The project lies in memory.

The target is 1 s added for the imports.
"""

import argparse
import compileall
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.pairs import add_pairs_option, alternate, print_heading, print_row, summarize

MODULES = 3000
FILES = 20_000
SIDES = ("zrun", "bare")
FUNCTION = "def f{k}(a, b={i}):\n    c = [a * x + b for x in range({k})]\n    return sum(c) / max(len(c), 1)\n"
SCRIPT = f"""
import importlib, time, torch

class Samples(torch.utils.data.IterableDataset):
    def __iter__(self):
        began = time.process_time()
        for number in range({FILES}):
            with open(f"data/{{number}}.bin", "rb") as file:
                file.read()
        yield time.process_time() - began

if __name__ == "__main__":
    began = time.process_time()
    for number in range({MODULES}):
        importlib.import_module(f"package.module{{number}}")
    time.sleep(0.5)  # zrun writes its last batch of entries
    imports_s = time.process_time() - began
    (files_s,) = torch.utils.data.DataLoader(Samples(), batch_size=None, num_workers=1)
    print("times", imports_s, files_s)
"""


def make_project(folder: Path) -> None:
    for name in ("package", "data"):
        (folder / name).mkdir(parents=True)
    for number in range(MODULES):
        (folder / f"package/module{number}.py").write_text("".join(FUNCTION.format(k=k, i=number) for k in range(30)))
    for number in range(FILES):
        (folder / f"data/{number}.bin").write_bytes(bytes(100))
    (folder / "train.py").write_text(SCRIPT)
    compileall.compile_dir(folder / "package", quiet=1)


def measure(folder: Path, side: str) -> tuple[float, float]:
    """Return the seconds for all imports, and the microseconds for one file."""
    launcher = [str(Path(sys.executable).with_name("zrun"))] if side == "zrun" else []
    environment = os.environ | {"XDG_STATE_HOME": str(folder.parent / "state")}
    command = [*launcher, sys.executable, "train.py"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True)
    ((imports_s, files_s),) = re.findall(r"times (\S+) (\S+)", done.stdout)
    return float(imports_s), float(files_s) / FILES * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_pairs_option(parser)
    pairs = parser.parse_args().pairs
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        folder = Path(path, "project")
        make_project(folder)
        behind, bare = alternate(pairs, SIDES, lambda side, _: measure(folder, side))
    print_heading(pairs, SIDES)
    for column, name in enumerate((f"{MODULES:,} imports, s", "a worker's file, µs")):
        print_row(name, [times[column] for times in behind], [times[column] for times in bare])
    added = [with_zrun[0] - without[0] for with_zrun, without in zip(behind, bare, strict=True)]
    print(f"added to the imports, s: {summarize(added)}")


if __name__ == "__main__":
    main()
