"""Copies stdin to stdout, line by line, without the job's secrets. late_output.py runs it as a script.

It outlives zrun, and uses the standard library only. Its argument is an inherited descriptor, which has the secrets'
spellings as JSON, longest first.
"""

import json
import os
import sys


def main() -> None:
    with os.fdopen(int(sys.argv[1]), "rb") as file:
        file.seek(0)
        forms = [os.fsencode(form) for form in json.load(file)]
    for line in sys.stdin.buffer:
        redacted = line
        for form in forms:
            redacted = redacted.replace(form, b"[secret]")
        sys.stdout.buffer.write(redacted)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
