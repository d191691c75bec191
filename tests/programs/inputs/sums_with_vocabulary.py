"""What sums.py writes, and its tokenizer in the separate files that torchtune reads."""

import json
from pathlib import Path

from sums import vocabulary

Path("vocab.json").write_text(json.dumps(vocabulary))
Path("merges.txt").touch()
names = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
tokens = [{"content": name, "id": number} for number, name in enumerate(names, len(vocabulary))]
Path("special.json").write_text(json.dumps({"added_tokens": tokens}))
