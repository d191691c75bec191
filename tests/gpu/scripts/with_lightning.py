"""A Lightning script that knows nothing of zrun, and does not resume by itself."""

import lightning
import torch

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = recipe.LanguageModel()

    def training_step(self, tokens, index):
        witness.begins(self.global_step + 1)
        loss = self.model(tokens)
        witness.computes(self.global_step + 1, loss)
        return loss

    def on_train_batch_end(self, outputs, tokens, index):
        witness.completes(self.global_step)
        if self.global_step >= recipe.options.steps:
            self.trainer.should_stop = True

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), recipe.RATE)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, recipe.rate_factor)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def main():
    recipe.prepare_gpu(for_framework=True)
    lightning.seed_everything(0)
    module = Module()
    trainer = lightning.Trainer(
        accelerator="gpu",
        devices=1,
        num_nodes=witness.WORLD,  # so that each rank takes the first GPU
        strategy="ddp" if witness.WORLD > 1 else "auto",
        precision="16-mixed" if recipe.options.precision == "fp16" else "bf16-mixed",
        max_steps=recipe.PLANNED_STEPS,
        enable_progress_bar=False,
        enable_model_summary=False,
        logger=False,
    )
    trainer.fit(module, recipe.make_loader())
    witness.finishes(module)


if __name__ == "__main__":
    main()
