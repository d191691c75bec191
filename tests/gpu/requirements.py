"""Says what this Python lacks for the tests on a GPU, and exits with 1 if it lacks anything."""

import importlib.metadata
import re
import sys
from pathlib import Path

OTHER_PACKAGES = ("zrun", "pytest", "pytest-timeout", "hypothesis")
"""An agent reads zrun's installed metadata, also if the code comes from a checkout."""


def find_missing():
    try:
        import tomllib
    except ImportError:
        return ["Python 3.11 or later"]
    project = tomllib.loads((Path(__file__).resolve().parents[2] / "pyproject.toml").read_text())["project"]
    names = [re.match(r"[\w.-]+", requirement)[0] for requirement in (*project["dependencies"], *OTHER_PACKAGES)]
    return [name for name in names if not any(importlib.metadata.distributions(name=name))]


if __name__ == "__main__":
    if missing := find_missing():
        sys.exit(f"{sys.executable} lacks {', '.join(missing)}")
