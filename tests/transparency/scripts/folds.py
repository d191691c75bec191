"""`folds.py all|missing`: cross-validation in one process. The folds differ only in their data."""

import sys
from pathlib import Path

import student

for fold in (1, 2, 3):
    if sys.argv[1] == "all" or not Path(f"model-{fold}.pt").exists():
        student.train(fold, temperature=1, data=[x for index, x in enumerate(student.DATA) if index % 3 != fold - 1])
