"""Chooses what a training of Trainer or Lightning resumes from. source.py collects the candidates for chooser.py.

framework_checkpoints.py follows one call of `train` or `fit`. identity.py finds the same call in an earlier attempt, by
the rules of call_matching.py. catalog.py lists the checkpoints that it wrote, and proposal.py picks one.
run_check.py ends the job if the call shows that zrun has chosen the wrong run.
"""
