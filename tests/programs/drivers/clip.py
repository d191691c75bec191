"""open_clip's own entry point, which can also train the model `tiny`."""

import json
import sys
from pathlib import Path

import open_clip
from open_clip_train.main import main

import recorder  # noqa: F401  # isort: skip

TINY = {
    "embed_dim": 8,
    "vision_cfg": {"image_size": 16, "patch_size": 8, "layers": 1, "width": 8, "head_width": 4},
    "text_cfg": {"context_length": 8, "vocab_size": 49408, "layers": 1, "width": 8, "heads": 2},
}

Path("tiny.json").write_text(json.dumps(TINY))
open_clip.add_model_config("tiny.json")
main(sys.argv[1:])
