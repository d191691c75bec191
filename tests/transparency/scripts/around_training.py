"""`around_training.py TASK`: prepares data or evaluates with the code of student.py, and so imports Trainer."""

import probe

# isort: split
import sys

import torch
from student import DATA, PrinterCallback, Student, Trainer, TrainingArguments

task = sys.argv[1]
probe.record(task)
if task == "prepare":
    rows = [int(line) for line in sys.stdin]
    torch.save(DATA[rows], "data.pt")
    print(f"prepared rows {rows}")
elif task == "evaluate":
    model = Student(2)
    model.load_state_dict(torch.load("model-2.pt"))
    trainer = Trainer(model, TrainingArguments("out", use_cpu=True, disable_tqdm=True))
    trainer.remove_callback(PrinterCallback)
    print(trainer.predict([{"x": x} for x in DATA]).predictions.mean())
else:
    print(f"there is no task {task}", file=sys.stderr)
    sys.exit(7)
