"""`folds.py all|missing OUTPUT`: cross-validation in one process. `{}` in the output folder stands for the fold."""

import sys
from pathlib import Path

import student

members, output = sys.argv[1:]
for fold in (1, 2, 3):
    if members == "all" or not Path(f"model-{fold}.pt").exists():
        data = [x for index, x in enumerate(student.DATA) if index % 3 != fold - 1]
        student.train(fold, temperature=1, data=data, output=output.format(fold))
