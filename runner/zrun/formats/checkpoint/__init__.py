"""A checkpoint's manifest and seal, and how checkpoints are listed, verified and pruned."""
