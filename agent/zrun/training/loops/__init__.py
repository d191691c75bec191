"""Saves and resumes an unedited training loop, for `checkpoint.capture_loop`. Nothing else imports this package.

**Saving.** The first attempt runs the script's own bytecode, and the optimizer hooks count its steps as usual. The
*step loop* is the innermost loop around both `backward()` and `optimizer.step()`. Together with the loops around it,
it forms the *nest* (nest.py). When a snapshot or a save is due, a line trace runs from the optimizer's step to the top
of the step loop's next pass (tracer.py). That is the Training's safe point. The state consists of:

    the models, optimizers and global generators    a TrainState                            components.py
    all that the script's variables reach           a graph of plain values and bytes       survey.py, views.py
    the passes over DataLoaders that are under way  their EpochReaders                      passes.py
    the current pass of each loop                   the values of its targets               nest.py

Variables that are assigned before they are read again are left out (liveness.py). A data set in memory is not saved,
but gets a digest (bulk.py).

**Resuming.** The ledger tells a restart which loops to edit (plan.py). Each of them gets `if not there yet: continue`
as its first statement (rewriting.py). The set-up runs as usual, and `enumerate`, tqdm and the like advance by
themselves. The variables are put back before and after the *prologue*, which is the code between an outer loop's top
and the next loop, so that `lr *= 0.5` counts once (reentry.py, restoring.py). The prologue may change no file
(files.py).

**Checking.** A resume is exact or *refused*:

1. Once the loops are in place, the live objects must equal the saved graph (comparison.py).
2. The first steps must have the losses, rates, generators and weights that they had before (repeated_steps.py).

Neither check sees what the graph does not hold. So the survey refuses every value that it cannot see into, while the
job is still healthy. A refusal goes into the ledger, and from then on the script resumes in its own way. If it comes
during a resume, the rank exits without running any more of the script, and the restart is free.

capture.py connects these parts, and start.py is the entry. This module must not import torch.
"""
