"""A Hydra application. Each member trains in the folder that Hydra gives it, which has the time in its name."""

from pathlib import Path

import hydra
import student
from hydra.core.hydra_config import HydraConfig


@hydra.main(version_base=None)
def main(config):
    if config.members == "all" or not Path(f"model-{config.value}.pt").exists():
        student.train(config.value, temperature=config.value, output=HydraConfig.get().runtime.output_dir)


main()
