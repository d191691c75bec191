"""Run a kill-and-resume job in each given environment, and compare its weights with an undisturbed torchrun.

Each CASE is PYTHON[,OPTION...]. PYTHON runs zrun and needs its dependencies, but not zrun itself. Options:
  ranks=PYTHON   the job's `python`, which needs only torch
  zero, fsdp     instead of DDP
  disk           resume from checkpoints instead of memory
  conda, enosys, eperm, nfs   see restrictions/sitecustomize.py
"""

import argparse
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def environment(folder, restrict, checkout=ROOT):
    """Variables under which any interpreter imports zrun from `checkout`, with the restrictions applied."""
    metadata = folder / "site" / "zrun-0.dist-info"
    metadata.mkdir(parents=True, exist_ok=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: zrun\nVersion: 0\n")
    path = [HERE / "restrictions", metadata.parent, *(checkout / part for part in ("runner", "agent", "dashboard"))]
    return {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")} | {
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "RESTRICT": restrict,
        "XDG_STATE_HOME": str(folder / "state"),
        "OMP_NUM_THREADS": "1",
    }


def run(command, log, env):
    with log.open("w") as out, subprocess.Popen(command, cwd=log.parent, env=env, stdout=out, stderr=out) as process:
        try:
            process.wait(280)
        finally:
            process.terminate()  # both launchers then stop their ranks
    assert process.returncode == 0, f"exit code {process.returncode}:\n{log.read_text()[-4000:]}"
    return log.read_text()


def reference(python, strategy, folder, env):
    folder.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    torchrun = [python, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={port}"]
    return re.search(r"RESULT (.*)", run([*torchrun, HERE / "train.py", strategy], folder / "torchrun.out", env))[1]


def check(case, folder, checkout=ROOT):
    """Returns the ranks' versions and weights digest. Raises AssertionError."""
    python, *words = case.split(",")
    options = dict(word.partition("=")[::2] for word in words)
    strategy = next((name for name in ("zero", "fsdp") if name in options), "ddp")
    env = environment(folder, ",".join(options.keys() - {"ranks", "disk", strategy}), checkout)
    job = {
        "name": "matrix",
        "run": [str(HERE / "train.py"), strategy],
        "python": options.get("ranks", python),
        "nproc_per_node": 2,
        "checkpoint": {"every": "5 steps", "memory_every": "off"} if "disk" in options else {"memory_every": "2 steps"},
        "restart": {"backoff": {"crash": "0s..1s"}},
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    zrun = [python, "-m", "zrun.cli.main"]
    output = run([*zrun, "launch", "job.yaml"], folder / "launch.out", env)
    status = json.loads(run([*zrun, "status", "--json"], folder / "status.out", env))  # found through the registry
    assert status["state"] == "SUCCEEDED", output
    assert len(status["attempts"]) == 3, output
    assert "injected fault" in output, output
    for attempt in status["attempts"][1:]:
        assert attempt["resumed_from"]["step"] > 0, attempt
        assert (attempt["resumed_from"]["tier"] == "memory") == ("disk" not in options), attempt
    expected = reference(job["python"], strategy, folder / "reference", env)
    assert expected in output, f"torchrun gave {expected}:\n{output}"
    warnings = re.findall(r"(?m)^zrun: warning: (.*)", output)
    limitations = [text for text in warnings if "early exception detection is off" in text]
    assert bool(limitations) == expected.startswith("Python 3.10."), warnings
    assert not status.get("resume_risks"), status["resume_risks"]
    return "\n    warning: ".join([expected, *warnings])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="+", metavar="CASE")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the zrun checkout to test (default: this one)")
    parser.add_argument("--keep", action="store_true", help="also keep the folders of cases that pass")
    given = parser.parse_args()
    failed = False
    for case in given.cases:
        folder = Path(tempfile.mkdtemp(prefix="zrun-matrix-"))
        try:
            print(f"ok {case}: {check(case, folder, given.checkout.resolve())}", flush=True)
        except (AssertionError, OSError, subprocess.TimeoutExpired) as error:
            print(f"FAILED {case} (see {folder}): {error}", flush=True)
            failed = True
        else:
            if not given.keep:
                shutil.rmtree(folder)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
