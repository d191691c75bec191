"""Which commands count as importing huggingface_hub."""

import os
import sys

import pytest

from zrun.worker.hub_commands import imports_hub

FILES = {
    "bin/hf": "#!/usr/bin/python3\nfrom huggingface_hub.cli.hf import main\n",
    "bin/ninja": "#!/usr/bin/python3\nfrom ninja import hf\n",
    "upload.py": "def upload():\n    import huggingface_hub\n",
    "tools/publish.py": "import helper\n",
    "tools/helper.py": "from huggingface_hub import HfApi\n",
    "evaluate.py": "import torch, transformers\n",
    "publish.sh": "set -e\nbash inner.sh\n",
    "inner.sh": "bash publish.sh\nhf upload repo .\n",
    "evaluate.sh": "bash evaluate.sh\npython evaluate.py\n",
    "shard.tar": "#!/bin/sh\nhf upload\n",
}
UPLOADS = [
    ["hf", "upload", "repo"],
    ["timeout", "60", "bin/hf", "upload", "repo"],
    [sys.executable, "-u", "upload.py"],
    ["python", "tools/publish.py"],
    ["python", "-m", "upload"],
    ["python", "-m", "huggingface_hub.cli.hf"],
    ["python", "-c", "import os; import huggingface_hub"],
    ["bash", "publish.sh"],
    ["sh", "-c", "true&&nohup hf upload repo . >log &"],
    ["sh", "-c", "python -c 'from huggingface_hub import upload_folder'"],
]
OTHERS = [
    [],
    ["git", "commit", "-m", "upload"],
    ["ninja", "-v"],
    ["pip", "install", "huggingface_hub"],
    ["sh", "-c", "cat shard.tar pipe | gzip -c"],
    ["python", "-c", "hf = 1\nprint(hf)"],
    ["apptainer", "exec", "image.sif", "python", "evaluate.py"],
    ["sbatch", "evaluate.sh"],
    ["echo", "", "x" * 5000, "a\0b", "tools"],
]


@pytest.mark.parametrize("words", UPLOADS + OTHERS, ids=lambda words: " ".join(words[-3:])[:40].replace("\0", ""))
def test_a_command(tmp_path, words):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    os.mkfifo(tmp_path / "pipe", 0o700)
    assert imports_hub(words, tmp_path, {"PATH": str(tmp_path / "bin")}) == (words in UPLOADS)
