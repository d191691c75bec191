"""An unedited script for Lightning."""

import os

import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DeepSpeedStrategy, FSDPStrategy, ModelParallelStrategy
from torch.utils.data import DataLoader

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip

options = recipe.options


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = recipe.load_model()

    def configure_model(self):
        if options.sharding == "fsdp2":
            recipe.shard_by_layer(self.net, self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        optimizer = recipe.make_optimizer(self)
        scheduler = recipe.make_scheduler(optimizer, recipe.total_steps(recipe.DEVICE_BATCH * recipe.WORLD))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def training_step(self, batch):
        witness.begins(self.global_step + 1, batch["input_ids"], self.trainer.optimizers[0])
        return self.net(**batch).loss

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        witness.completes(self.global_step + 1)

    def on_train_end(self):
        witness.finishes(self.trainer.model)


def make_strategy(model):
    if recipe.USES_ZERO:
        return DeepSpeedStrategy(config=recipe.zero_config(recipe.DEVICE_BATCH))
    if options.sharding == "fsdp1":
        return FSDPStrategy(auto_wrap_policy={type(layer) for layer in recipe.layers(model.net)})
    if options.sharding == "fsdp2":
        return ModelParallelStrategy(data_parallel_size=recipe.WORLD, tensor_parallel_size=1)
    return "ddp"


def make_loader():
    data = recipe.load_data()
    if options.data == "stream":
        data = data.shard(recipe.WORLD, recipe.RANK)
    shuffle = options.data != "stream"
    return DataLoader(data, recipe.DEVICE_BATCH, shuffle, num_workers=recipe.WORKERS, collate_fn=recipe.collate)


if __name__ == "__main__":
    model = Model()
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    save_epochs = options.save_steps * recipe.GLOBAL_BATCH // recipe.SAMPLES
    trainer = lightning.Trainer(
        max_epochs=recipe.EPOCHS,
        strategy=make_strategy(model),
        precision="bf16-true" if options.weights == "bf16" else "32-true",
        devices=devices,
        num_nodes=recipe.WORLD // devices,
        callbacks=[ModelCheckpoint(every_n_epochs=save_epochs)],
        enable_progress_bar=False,
    )
    trainer.fit(model, make_loader())
