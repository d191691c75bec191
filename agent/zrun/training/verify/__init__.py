"""Records a training's weights, rates and batches, and compares a resumed attempt with that record."""
