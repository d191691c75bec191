"""Shows which opened files reach the listeners of audit events."""

import os
from contextlib import contextmanager

from zrun.core.hooks import audit_events


@contextmanager
def list_opened_files():
    names = []
    stop = audit_events.listen("open", lambda _, args: names.append(os.path.basename(str(args[0]))))  # noqa: PTH119
    try:
        yield names
    finally:
        stop()
