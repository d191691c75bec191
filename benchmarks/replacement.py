"""How much longer than a first start a killed container's replacement takes: `python -m benchmarks.replacement`.

Each time lasts from the container's start to the script's first step. The replacement starts at once, with another host
name. The target is 30 s more. It needs root, and bindfs as the file server. `--pairs N` sets the number of pairs, and
further words select the cases whose names contain one of them.
"""

import argparse
import tempfile
import time
from pathlib import Path

from benchmarks.pairs import add_pairs_option, summarize
from tests.support.e2e.containers import Container, Site

SCRIPT = Path(__file__).parents[1] / "tests/e2e/scripts/replaced.py"
LAUNCH = ("torchrun", "--standalone", str(SCRIPT))
CASES = {
    "local volume": ("volume", LAUNCH),
    "file server": ("client", LAUNCH),
    "shell script": ("client", ("bash", "train.sh")),
}


def start(site: Site, host: str, case: str) -> tuple[Container, float]:
    """Return the container once it trains, and how long that has taken."""
    view, command = CASES[case]
    began = time.monotonic()
    container = site.start(host, "zrun", "--set", "checkpoint.every=5 steps", *command, view=view)
    container.train(1)
    return container, time.monotonic() - began


def measure(case: str) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as folder:
        site = Site(Path(folder), ["client"])
        try:
            (site.volume / "train.sh").write_text(f"echo begun\n{' '.join(LAUNCH)}\n")
            old, first_s = start(site, "box-a", case)
            old.wait_until("a checkpoint", lambda: any(site.volume.glob("runs/*/checkpoints/step-*5/manifest.json")))
            old.kill()
            new, replacement_s = start(site, "box-b", case)
            assert new.steps[0] > 5, new.output
        finally:
            site.close()
    return first_s, replacement_s


def main() -> None:
    parser = argparse.ArgumentParser()
    add_pairs_option(parser)
    parser.add_argument("words", nargs="*", default=[""])
    options = parser.parse_args()
    for case in CASES:
        if any(word in case for word in options.words):
            pairs = [measure(case) for _ in range(options.pairs)]
            first = summarize([first_s for first_s, _ in pairs])
            added = summarize([replacement_s - first_s for first_s, replacement_s in pairs])
            print(f"{case:15}first start {first} s; the replacement takes {added} s more", flush=True)


if __name__ == "__main__":
    main()
