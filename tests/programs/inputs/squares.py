"""Noisy pictures with a bright square to segment, planned and preprocessed by nnU-Net's own command."""

import json
import os
import subprocess
from pathlib import Path

import numpy as np
from PIL import Image

CASES = 5

folder = Path(os.environ["nnUNet_raw"], "Dataset001_Squares")  # noqa: SIM112 - nnU-Net's spelling
(folder / "imagesTr").mkdir(parents=True)
(folder / "labelsTr").mkdir()
random = np.random.default_rng(0)
for case in range(CASES):
    label = np.zeros((16, 16), "uint8")
    label[case : case + 8, 4:12] = 1
    picture = label * 150 + random.integers(1, 100, label.shape, "uint8")
    Image.fromarray(picture).save(folder / f"imagesTr/case{case}_0000.png")
    Image.fromarray(label).save(folder / f"labelsTr/case{case}.png")
labels = {"background": 0, "square": 1}
description = {"channel_names": {"0": "grey"}, "labels": labels, "numTraining": CASES, "file_ending": ".png"}
(folder / "dataset.json").write_text(json.dumps(description))
subprocess.run(["nnUNetv2_plan_and_preprocess", "-d", "1", "-c", "2d", "-npfp", "1", "-np", "1"], check=True)
