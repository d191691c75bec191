"""`descriptors.py CONFIG`: reads its settings from a path and from descriptor 5, and writes them to descriptor 7."""

import probe

# isort: split
import os
import sys
from pathlib import Path

probe.record()
os.write(7, Path(sys.argv[1]).read_bytes() + os.read(5, 100))
