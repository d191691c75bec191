"""How zrun's errors and hints are displayed."""

import traceback

from zrun.core.errors import CheckpointError


def test_a_traceback_includes_the_hint() -> None:
    shown = "".join(traceback.format_exception(CheckpointError("it does not fit", hint="--allow-changed total_steps")))
    assert shown.endswith("CheckpointError: it does not fit\n  --allow-changed total_steps\n")
    assert "\n" not in str(CheckpointError("it does not fit", hint="begin anew"))
