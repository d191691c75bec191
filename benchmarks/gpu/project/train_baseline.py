"""The entry point of the Trainer job with checkpoints by hand."""

import time

FIRST_LINE_AT = time.time()

from baseline import main  # noqa: E402 - the imports are timed

if __name__ == "__main__":
    main(FIRST_LINE_AT)
