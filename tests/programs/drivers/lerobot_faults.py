"""Follows tool_site.py, and kills the first attempt where KILL_AT ends the name of a new file or a message."""

import logging
import os
import signal
import sys


def _kill_at(text):
    if os.environ.get("ZRUN_ATTEMPT") == "1" and str(text).endswith(os.environ["KILL_AT"]):
        os.kill(os.getpid(), signal.SIGKILL)


def _audit(event, arguments):
    if event == "open" and arguments[2] & os.O_CREAT:
        _kill_at(arguments[0])


def _log(record):
    _kill_at(record.msg)
    return True


sys.addaudithook(_audit)
logging.getLogger().addFilter(_log)
