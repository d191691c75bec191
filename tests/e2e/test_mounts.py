"""On real mounts, a killed launch is replaced on another client, and ends with the weights of plain torchrun."""

import functools
import re
from contextlib import closing, suppress
from pathlib import Path

import pytest
from tests.e2e.conftest import until
from tests.support.e2e.containers import Site

pytestmark = [pytest.mark.long, pytest.mark.system("root", "unshare", "ip", "bindfs", "sshfs", "socat", "rclone")]

SCRIPT = str(Path(__file__).parent / "scripts" / "on_mount.py")
TORCHRUN = ("torchrun", "--standalone", "--nproc-per-node", "1", SCRIPT)


def wait_for(command):
    return f"timeout 60 sh -c 'until {command}; do sleep 0.1; done' 2> /dev/null"


# The servers listen in the site's own network, which has only a loopback device.
LISTENING = wait_for("socat /dev/null TCP:127.0.0.1:2222")
RCLONE = "rclone --config /dev/null --log-file rclone.log"
MOUNTS = {
    # Like root squash, or an access point of EFS.
    "mapped-users": {"mount": "bindfs --create-for-user=65534 --create-for-group=65534 volume {view}"},
    # It caches for as long as NFS does at least, and keeps only the whole seconds of a file's time.
    "sshfs": {
        "server": f"socat TCP-LISTEN:2222,bind=127.0.0.1,fork,nodelay EXEC:/usr/lib/openssh/sftp-server &\n{LISTENING}",
        "mount": "sshfs -o directport=2222,attr_timeout=3,entry_timeout=30,negative_timeout=30,dir_cache=no "
        '"127.0.0.1:$PWD/volume" {view}',
    },
    # As in a bucket, modes are fixed, and only closed files are uploaded. safetensors needs the cache.
    "rclone": {
        "server": f"{RCLONE} serve webdav volume --addr 127.0.0.1:2222 &\n{LISTENING}",
        "mount": f"{RCLONE} mount :webdav: {{view}} --webdav-url http://127.0.0.1:2222 --vfs-cache-mode writes "
        f"--cache-dir cache-{{view}} &\n{wait_for('mountpoint -q {view}')}",
    },
}


def steps_of(container):
    return list(map(int, re.findall(r"trained step (\d+)", container.output)))


def weights_of(container):
    assert container.end() == 0, container.output
    [digest] = re.findall(r"final weights (\w+)", container.output)
    return digest


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    @functools.cache
    def train(loop):
        with closing(Site(tmp_path_factory.mktemp(loop))) as site:
            return weights_of(site.start("box-c", *TORCHRUN, loop))

    return train


def options_for(site, mount, loop):
    options = ["--set", "standby.enabled=false"]
    if loop == "session":
        options += ["--set", "checkpoint.every=10 steps"]
    if mount != "rclone":
        return options  # the run is in the working directory, on the mount
    # A run's records do not go on this mount. A Session needs only its checkpoints, and Trainer a lasting run.
    if loop == "session":
        return [*options, "--set", f"checkpoint.dir={site.mount_point}/out", "--run-dir", str(site.own_disk / "runs")]
    return [*options, "--run-dir", str(site.folder / "runs")]


def list_sizes(folder):
    """It opens no file, because rclone would put off its upload."""
    return {path.relative_to(folder): path.stat().st_size for path in folder.rglob("*") if path.is_file()}


def has_uploaded(site, view):
    with suppress(FileNotFoundError):  # an upload in progress
        return list_sizes(site.through(view)).items() <= list_sizes(site.volume).items()


@pytest.mark.parametrize("mount", MOUNTS)
@pytest.mark.parametrize("loop", ["session", pytest.param("trainer", marks=pytest.mark.extended)])
def test_a_killed_launch_is_replaced(tmp_path, undisturbed, loop, mount):
    last_file = {"session": "step-*20/manifest.json", "trainer": "checkpoint-20/trainer_state.json"}[loop]
    with closing(Site(tmp_path, ("client-1", "client-2"), **MOUNTS[mount])) as site:
        command = ("zrun", *options_for(site, mount, loop), *TORCHRUN, loop)
        old = site.start("box-a", *command, view="client-1")
        old.wait_until("step 25", lambda: 25 in steps_of(old))
        old.wait_until("the save of step 20", lambda: any(site.volume.rglob(last_file)))
        old.kill()
        until("the mount's uploads", lambda: has_uploaded(site, "client-1"), every_s=0.5)

        new = site.start("box-b", *command, view="client-2")
        weights = weights_of(new)
    assert steps_of(new) == list(range(21, 31)), new.output
    assert weights == undisturbed(loop), new.output
    assert "Traceback" not in old.output + new.output
