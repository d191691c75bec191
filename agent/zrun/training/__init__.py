"""A rank's training: its steps, and what is saved, restored and checked between them. Start with training.py.

sources/, session/      tell the Training of its steps
saves/, snapshots/      the savers, which act at the end of a step
resume/                 what a framework's training resumes from
attributes/, loaders/   the parts of a framework's state that the framework does not save
script_saves/           follows the checkpoints that a script writes itself
verify/, audit/         check that a resume is exact
"""
