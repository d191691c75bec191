"""A trainer variant, which is how nnU-Net's users change its schedule."""

from nnunetv2.training.nnUNetTrainer.nnUNetTrainer import nnUNetTrainer


class ShortTrainer(nnUNetTrainer):
    def __init__(self, plans, configuration, fold, dataset_json, device):
        super().__init__(plans, configuration, fold, dataset_json, device)
        self.num_epochs = 10
        self.num_iterations_per_epoch = 6
        self.num_val_iterations_per_epoch = 1
        self.save_every = 2
