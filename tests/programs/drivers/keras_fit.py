"""Keras's `fit` on the torch backend, with the callback that Keras offers for resuming."""

import keras
import numpy as np
import torch.distributed as dist
from sitecustomize import report


class Report(keras.callbacks.Callback):
    """Keras's optimizers do not call torch's hooks."""

    def on_train_batch_begin(self, *_, **__):
        report("before", [one.value for one in self.model.trainable_weights])

    def on_train_batch_end(self, *_, **__):
        report("after", [one.value for one in self.model.trainable_weights])


dist.init_process_group("gloo")
rank = dist.get_rank()
keras.utils.set_random_seed(0)
layers = [keras.Input((4,)), keras.layers.Dense(8, "relu"), keras.layers.Dropout(0.1), keras.layers.Dense(1)]
model = keras.Sequential(layers)
model.compile("adam", "mse")
rows = np.random.default_rng(rank).normal(size=(40, 4)).astype("float32")
callbacks = [keras.callbacks.BackupAndRestore(f"backup-{rank}"), Report()]
model.fit(rows, rows.sum(axis=1), batch_size=4, epochs=7, callbacks=callbacks, verbose=2)
if rank == 0:
    model.save("model.keras")
dist.destroy_process_group()
