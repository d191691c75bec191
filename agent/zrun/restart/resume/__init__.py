"""Chooses what a training of Trainer or Lightning resumes from. source.py collects the candidates for chooser.py.

call_matching.py finds the same call of `train` or `fit` in an earlier attempt, and framework_checkpoints.py has the
checkpoints that it wrote.
"""
