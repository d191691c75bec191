"""The entry point of the hand-written loop."""

import time

FIRST_LINE_AT = time.time()

from loop import main  # noqa: E402 - the imports are timed

if __name__ == "__main__":
    main(FIRST_LINE_AT)
