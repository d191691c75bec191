"""Write pictures of rectangles with their labels, a tiny detector's layout, and weights for it to fine-tune."""

import json
from pathlib import Path

import numpy as np
from PIL import Image
from ultralytics import YOLO

SIZE = 32
LAYOUT = {
    "nc": 2,
    "backbone": [[-1, 1, "Conv", [8, 3, 2]], [-1, 1, "Conv", [8, 3, 2]], [-1, 1, "Conv", [8, 3, 2]]],
    "head": [[[2], 1, "Detect", ["nc"]]],
}

generator = np.random.default_rng(0)
for split, count in (("train", 16), ("val", 4)):
    for kind in ("images", "labels"):
        Path("boxes", kind, split).mkdir(parents=True)
    for number in range(count):
        left, top = generator.integers(0, SIZE // 2, 2)
        pixels = generator.integers(0, 40, (SIZE, SIZE, 3), dtype=np.uint8)
        pixels[top : top + SIZE // 2, left : left + SIZE // 2, number % 2] = 255
        Image.fromarray(pixels).save(f"boxes/images/{split}/{number}.png")
        label = f"{number % 2} {left / SIZE + 0.25} {top / SIZE + 0.25} 0.5 0.5\n"
        Path(f"boxes/labels/{split}/{number}.txt").write_text(label)

data = {"path": str(Path("boxes").resolve()), "train": "images/train", "val": "images/val", "names": ["red", "green"]}
Path("boxes.yaml").write_text(json.dumps(data))
Path("tiny.yaml").write_text(json.dumps(LAYOUT))
YOLO("tiny.yaml", task="detect").save("tiny.pt")
