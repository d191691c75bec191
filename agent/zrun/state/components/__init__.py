"""Turns models, optimizers, schedulers and generators into a tree of named values, and back."""
