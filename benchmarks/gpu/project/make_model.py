"""Writes the model that the Trainer job loads, with random weights."""

import os
from pathlib import Path

import record
from training import initialize_model


def main() -> None:
    folder = Path(record.settings()["pretrained"])
    partial = folder.with_suffix(".partial")
    initialize_model().save_pretrained(partial)
    for path in partial.iterdir():  # or else the kernel would write them during a measurement
        with path.open("rb") as file:
            os.fsync(file.fileno())
    partial.rename(folder)
    record.note("done")


if __name__ == "__main__":
    main()
