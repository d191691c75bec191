"""Messages on stderr that survive a closed pipe or terminal."""

import os
import sys


def say(text: str) -> None:
    """Print a message to stderr. Ignores write errors, which must not stop us from following a job."""
    try:
        # With its line end, the text takes one write, which no other process's output can split.
        print(f"{text}\n", end="", file=sys.stderr, flush=True)
    except BrokenPipeError:
        silence_broken()
    except OSError:
        return  # the terminal hung up


def silence_broken() -> None:
    """Redirect streams with a broken pipe or a full disk to /dev/null.

    Otherwise the flush at exit would fail again, and Python would exit with code 120.
    """
    for outer_stream in (sys.stdout, sys.stderr):
        stream = getattr(outer_stream, "wrapped", outer_stream)  # click's wrapper hides flush errors
        try:
            stream.flush()
        except OSError:
            handle = os.open(os.devnull, os.O_WRONLY)
            os.dup2(handle, stream.fileno())
            os.close(handle)
        except ValueError:
            pass  # closed
