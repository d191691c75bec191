"""Converts a checkpoint for `zrun ckpt`, which does not import torch itself.

Usage: python -m zrun.convert REQUEST_JSON RESULT_FILE
"""

import json
import signal
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from zrun.convert.exporting import export_checkpoint
from zrun.convert.importing import import_checkpoint
from zrun.core.errors import Exit, ZrunError
from zrun.core.storage.path import parse_location


def run(request: dict[str, Any]) -> dict[str, Any]:
    """Carry out an import or an export. Return its summary, or the fields of its error."""
    source = request["source"]
    target = Path(request["target"])
    options = request["options"]
    try:
        if request["command"] == "import":
            return asdict(import_checkpoint(Path(source), target, **options))
        return asdict(export_checkpoint(parse_location(source), target, **options))
    except ZrunError as error:
        return {"error": str(error), "hint": error.hint, "exit": error.exit_code}
    except OSError as error:
        return {"error": f"{error.filename or target}: {error.strerror or error}", "hint": "", "exit": Exit.OWN_FAILURE}


if __name__ == "__main__":
    # The parent sends SIGTERM, and a second signal would cut the cleanup short.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(Exit.INTERRUPTED))
    Path(sys.argv[2]).write_text(json.dumps(run(json.loads(sys.argv[1]))))
