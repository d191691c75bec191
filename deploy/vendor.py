"""Downloads the dashboard's libraries from npm into dashboard/zrun/dashboard/vendor.

Run `python deploy/vendor.py` after changing a version, and commit the result. A test checks the digests in VENDOR.json.
Imports are rewritten to relative paths, so no import map or build step is needed.
"""

import hashlib
import json
import re
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import Final

INTO: Final = Path(__file__).resolve().parent.parent / "dashboard/zrun/dashboard/vendor"
PACKAGES: Final = {
    "preact": ("11.3.0", {"dist/preact.mjs": "preact.js", "hooks/dist/hooks.mjs": "hooks.js"}),
    "@preact/signals-core": ("1.15.0", {"dist/signals-core.mjs": "signals-core.js"}),
    "@preact/signals": ("2.12.0", {"dist/signals.mjs": "signals.js"}),
    "htm": ("3.1.1", {"dist/htm.mjs": "htm.js"}),
    "uplot": ("1.6.32", {"dist/uPlot.iife.min.js": "uplot.js", "dist/uPlot.min.css": "uplot.css"}),
}
NAMES: Final = {
    "preact": "./preact.js",
    "preact/hooks": "./hooks.js",
    "@preact/signals-core": "./signals-core.js",
}
_MAP: Final = re.compile(r"//# sourceMappingURL=\S+\s*\Z")
"""Matches only the trailing comment, because some files are a single line."""


def main() -> None:
    INTO.mkdir(exist_ok=True)
    manifest: dict[str, dict[str, str]] = {}
    licences: list[str] = []
    for package, (version, wanted) in PACKAGES.items():
        with tempfile.TemporaryDirectory() as place:
            inside = _unpacked(package, version, Path(place))
            facts = json.loads((inside / "package.json").read_text())
            licences.append(f"{package} {version}\n\n{(inside / 'LICENSE').read_text().strip()}\n")
            for source, name in wanted.items():
                text = _relative(_MAP.sub("", (inside / source).read_text()))
                (INTO / name).write_text(text)
                digest = hashlib.sha256(text.encode()).hexdigest()
                manifest[name] = {"package": package, "version": version, "licence": facts["license"], "sha256": digest}
    (INTO / "LICENSES.txt").write_text(f"\n{'-' * 80}\n".join(licences))
    (INTO / "VENDOR.json").write_text(json.dumps(manifest, indent=2) + "\n")


def _unpacked(package: str, version: str, place: Path) -> Path:
    subprocess.run(
        ["npm", "pack", "--silent", f"{package}@{version}"], cwd=place, check=True, stdout=subprocess.DEVNULL
    )
    with tarfile.open(next(place.glob("*.tgz"))) as packed:
        packed.extractall(place, filter="data")
    return place / "package"


def _relative(text: str) -> str:
    return re.sub(r'from"([^"./][^"]*)"', lambda found: f'from"{NAMES[found[1]]}"', text)


if __name__ == "__main__":
    main()
