"""Resolves the hooks' targets in another environment."""

import json
import subprocess

from packaging.specifiers import SpecifierSet
from packaging.version import Version
from tests.support.older_python import conda_python
from tests.support.repository import ROOT

from zrun.core.hooks.table import SUPPORTED

RESOLVE = ROOT / "tests/core/hooks/resolve.py"


def resolve(python, libraries, folder, run=subprocess.run, **options):
    """Fail if a target is missing. Returns the versions."""
    done = run([str(python), str(RESOLVE), str(folder / "found.json"), *libraries], cwd=folder, **options)
    assert done.returncode == 0, done.stderr
    found = json.loads((folder / "found.json").read_text())
    missing = [
        target
        for version, targets in found.values()
        for target, versions in targets
        if not versions or Version(version) in SpecifierSet(versions)
    ]
    assert missing == []
    return {library: Version(version) for library, (version, _) in found.items() if version}


def python_with_the_oldest_torch():
    return conda_python("oldest-torch", ["python=3.10", f"pytorch={SUPPORTED['torch'][0]}.0=cpu_generic*"])
