"""The machine on which the examples of the manual run, as test_docs_examples.py describes it."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from jepsen.clock import Clock
from tests.kit.examples.blocks import ROOT, Block, Step
from tests.kit.examples.reader import follow
from tests.kit.real import programs
from tests.kit.real.cluster import SUITE_SETTINGS
from tests.kit.real.zygote import Zygote, zygote

TIMEOUT_S = 480
_S3_PORT = 9000
_S3 = f"http://127.0.0.1:{_S3_PORT}"
#: The guides' practice directories move to /home, which is private to the test.
_PLACEHOLDERS = {"https://s3.example.org": _S3, "/srv/try-": "/home/try-"}

#: Runs a command in its own namespaces. When it exits, all processes that it left running are killed.
_MACHINE = ("unshare", "--net", "--uts", "--mount", "--propagation=private", "--pid", "--fork", "--kill-child", "--mount-proc")

#: Sets up the namespaces like the fresh machine that the guides expect.
_PREPARE = """
# Copies of other tests' mounts: their unmounts would wait for this example.
awk '$3 == "fuse.keelfs" { print $2 }' /proc/mounts | xargs -r umount -i --lazy --no-canonicalize --no-mtab 2>/dev/null || true
ip link set lo up
for number in 1 2 3 4; do ip address add 10.0.0.$number/32 dev lo; done
for directory in /etc/keelfs /etc/prometheus /var/lib/keelfs /var/cache/keelfs /run/keelfs; do
  mkdir -p $directory
  mount -t tmpfs -o mode=755 none $directory
done
hostname laptop
for directory in /home/*/; do  # the checkout or Python may be in one of them
  if [ -d "$directory" ] && mkdir ".$directory" 2>/dev/null; then mount --rbind "$directory" ".$directory"; fi
done
mount --rbind home /home
cd
umask 022
"""

#: Keeps the accounts that a page creates off the real machine.
_PRIVATE_ACCOUNTS = """
mount -t tmpfs none /var/log
cp -a /etc /var/log/
mount --bind /var/log/etc /etc
"""

#: Runs in a separate process, because moto patches other libraries.
_MOTO = f"""
import threading
from moto.server import ThreadedMotoServer
ThreadedMotoServer("127.0.0.1", {_S3_PORT}, verbose=False).start()
threading.Event().wait()
"""
_START_S3 = f"""
{sys.executable} -c '{_MOTO}' >/dev/null 2>&1 &
until (: >/dev/tcp/127.0.0.1/{_S3_PORT}) 2>/dev/null; do sleep 0.1; done
"""


def follow_policies(blocks: list[Block], tmp_path: Path) -> None:
    """The server, the mount and the commands share a clock, which the guide's notes advance."""
    Clock(clock := tmp_path / "clock")
    with closing(Zygote("jepsen.clock", str(clock), "tests.kit.real.short_minutes")) as shifted:
        functions = shlex.join(["source", str(Path(__file__).with_name("policies_guide.sh")), str(ROOT), str(clock), _S3])
        follow_page(blocks, tmp_path, shifted.run_script, f"{functions}\n")
    outputs = {path.name: path.read_text() for path in (tmp_path / "home/alice/seen").iterdir()}
    assert re.search(r"delayed +by up to 30 days", outputs["wrong-clock-pass"])
    assert outputs["wrong-clock"].split() == ["input.csv", "notes.txt", "output.tmp"]
    assert outputs["scratch"].split() == ["input.csv", "solver.c"]
    assert sorted(name.split("-")[-1] for name in outputs["trash"].split()) == ["notes.txt", "output.tmp"]
    assert outputs["runs"].split() == [
        *("speech/ckpt-3", "speech/ckpt-4", "speech/ckpt-5", "speech/train.log"),
        *("vision/ckpt-2/shard", "vision/ckpt-3/shard", "vision/ckpt-4/shard"),
    ]
    objects = ElementTree.fromstring(outputs["bucket"]).findall("{*}Contents")
    classes = {element.findtext("{*}Key"): element.findtext("{*}StorageClass") for element in objects}
    cold = {key: name for key, name in classes.items() if name != "STANDARD"}
    # The number of objects varies, because a slow write is flushed before its file is closed.
    assert sum(int(element.findtext("{*}Size", "")) for element in objects if element.findtext("{*}Key") in cold) >= 8 << 20
    assert cold == dict.fromkeys(re.findall(r"main/chunks/\S+", outputs["finished"]), "GLACIER_IR")


def follow_first_guides(read: Callable[[str, str], list[Block]], tmp_path: Path) -> None:
    stand_ins = Path(__file__).with_name("hosts_guides.sh")
    source = shlex.join(["source", str(stand_ins), str(Path(sys.executable).with_name("keelfs"))])
    pages = [f"docs/guides/{name}.md" for name in ("three-nodes", "mount-at-boot", "acls", "quotas", "two-sites")]
    *blocks, last = (block for page in pages for block in read(page, "") + read(page, "hosts"))
    follow(
        [*blocks, replace(last, steps=(*last.steps, Step("umount /mnt/team")))],
        machine(tmp_path, zygote().run_script, f"{source}\n{_PREPARE}"),
        {**_PLACEHOLDERS, "/root": "/home/alice", "/mnt/team": "/home/alice/team"},
    )
    [real_key] = (tmp_path / "home/alice/.config/keelfs/recovery").iterdir()  # the practice keys are elsewhere
    assert real_key.read_text() == (tmp_path / "home/alice/recovery.key").read_text()


def follow_page(
    blocks: list[Block], tmp_path: Path, start: Callable[..., subprocess.CompletedProcess[str]], first: str = ""
) -> None:
    """Run a page's blocks in a shell that `start` starts, after the script `first`."""
    follow(blocks, machine(tmp_path, start, _PREPARE + first), _PLACEHOLDERS)


def machine(tmp_path: Path, start: Callable[..., subprocess.CompletedProcess[str]], prepare: str) -> Callable[[str], str]:
    """Return a function that runs `prepare` and then a script in namespaces of their own, and returns the output."""
    (tmp_path / "home/alice").mkdir(parents=True)
    (tmp_path / "home/alice/packaging").symlink_to(ROOT / "packaging")

    def run(script: str) -> str:
        grpcurl = f":{programs.grpcurl().parent}" if "grpcurl " in script else ""
        accounts = _PRIVATE_ACCOUNTS if "useradd " in script else ""
        return start(
            [*_MACHINE, "bash", "-e", "-c", accounts + prepare + (_START_S3 if _S3 in script else "") + script],
            cwd=tmp_path,
            env={
                "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin{grpcurl}",
                "HOME": "/home/alice",
                "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
                "LANG": "C.UTF-8",
                **SUITE_SETTINGS,
            },
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=TIMEOUT_S,
        ).stdout

    return run
