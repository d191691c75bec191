"""The steps of a rank. training.py owns the step number, and the optimizer hooks or a framework tell it of each."""
