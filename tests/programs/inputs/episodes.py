"""A LeRobot data set of random states and actions, without cameras."""

import numpy as np
from lerobot.datasets.lerobot_dataset import LeRobotDataset

NAMES = ("observation.state", "observation.environment_state", "action")

features = {name: {"dtype": "float32", "shape": (2,), "names": ["x", "y"]} for name in NAMES}
dataset = LeRobotDataset.create("local/random", fps=10, features=features, root="episodes", use_videos=False)
random = np.random.default_rng(0)
for _ in range(4):
    for _ in range(14):
        dataset.add_frame({name: random.normal(size=2).astype("float32") for name in NAMES} | {"task": "move"})
    dataset.save_episode()
dataset.finalize()
