"""The release of this code, for the records that it stores.

It is a constant because `importlib.metadata` is slow to import, and a rank's interpreter may lack zrun's metadata.
"""

from typing import Final

RELEASE: Final = "0.11.0.dev0"
"""Equal to the version in pyproject.toml."""
