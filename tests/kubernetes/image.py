"""The image `zrun:latest` of the test cluster, with the user and layout of deploy/Dockerfile.

It holds only busybox and the tests' scripts. The runtime mounts this Python and its packages read-only into every
container, because importing an image with torch takes minutes.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = f"python3.{sys.version_info.minor}"
LIBRARIES = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"


def package_mounts():
    # In a checkout, a rank finds the source roots by their names.
    sources = {f"/opt/checkout/{name}": ROOT / name for name in ("runner", "agent", "dashboard")}
    installed = [path for path in map(Path, sys.path) if path.name == "site-packages" and path.is_dir()]
    return sources | {f"/opt/packages/{number}": path for number, path in enumerate(installed)}


def write_runtime_spec(home, tools):
    spec = json.loads(subprocess.check_output([tools / "deb/usr/bin/ctr", "-a", home / "unused.sock", "oci", "spec"]))
    del spec["process"]["rlimits"]
    spec["linux"].pop("cgroupsPath", None)
    spec["mounts"] = [mount for mount in spec["mounts"] if mount["destination"] != "/run"]
    for target, source in {LIBRARIES: LIBRARIES, "/opt/python": sys.base_prefix, **package_mounts()}.items():
        spec["mounts"].append(
            {"destination": target, "source": str(source), "type": "bind", "options": ["rbind", "ro"]}
        )
    (home / "runtime-spec.json").write_text(json.dumps(spec))


def write_root(root, tools):
    files = {
        "etc/passwd": "zrun:x:1000:1000::/tmp:/bin/sh\n",
        "opt/zrun/pyvenv.cfg": "home = /opt/python/bin\ninclude-system-site-packages = false\n",
        f"opt/zrun/lib/{PYTHON}/site-packages/mounts.pth": "\n".join(package_mounts()),
        "opt/zrun/bin/zrun": "#!/opt/zrun/bin/python\nfrom zrun.cli.main import main\nraise SystemExit(main())\n",
        "workspace/gated.py": (ROOT / "tests/clusters/gated.py").read_text(),
        "workspace/train.py": (ROOT / "tests/kubernetes/trainer.py").read_text(),
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    os.chown(root / "workspace", 1000, 1000)
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    (root / "bin").mkdir()
    busybox = shutil.copy(tools / "deb/bin/busybox", root / "bin")
    shutil.copy(shutil.which("install"), root / "bin")
    links = {f"bin/{name}": "busybox" for name in subprocess.check_output([busybox, "--list"], text=True).split()}
    links |= {"lib": "usr/lib", "lib64": LIBRARIES, "opt/zrun/bin/python": f"/opt/python/bin/{PYTHON}"}
    for name, target in links.items():
        if not (root / name).exists():
            (root / name).symlink_to(target)


def write_image(home, tools):
    write_root(home / "root", tools)
    with tarfile.open(home / "layer.tar", "w") as layer:
        layer.add(home / "root", ".")
    digest = hashlib.sha256((home / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        "config": {
            "User": "1000:1000",
            "WorkingDir": "/workspace",
            "Env": ["PATH=/opt/zrun/bin:/bin", "LD_LIBRARY_PATH=/opt/python/lib"],
            "Cmd": ["sleep", "999999"],  # it is also the pods' sandbox image
        },
    }
    (home / "config.json").write_text(json.dumps(config))
    manifest = [{"Config": "config.json", "RepoTags": ["zrun:latest"], "Layers": ["layer.tar"]}]
    (home / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(home / "image.tar", "w") as image:
        for name in ("manifest.json", "config.json", "layer.tar"):
            image.add(home / name, name)
