"""The checkpoints that a rank has a child process write with `torch.save`, so that the training need not wait.

The rank leaves a description of its training for its children (parent.py). A child that saves the weights of that
training enters its files in the rank's ledger (writer.py). From there on, they count like those of a thread.
"""
