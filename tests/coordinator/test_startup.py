"""An embedded coordinator launches its job before FastAPI is imported."""

import subprocess
import sys


def test_serving_agents_does_not_need_fastapi():
    program = "import sys, zrun.coordinator.main, zrun.dashboard.pages; print({'fastapi', 'pydantic'} & {*sys.modules})"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout == "set()\n"
