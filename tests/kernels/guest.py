"""Runs a command on one of Debian's kernels, as User-mode Linux, which needs no virtualization."""

from __future__ import annotations

import contextlib
import lzma
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.kit.real.debian import run
from tests.kit.repository import ROOT

SUITES: Final = {"5.10": "bullseye", "6.1": "bookworm", "6.12": "trixie"}
HOME: Final = ROOT / "build/kernels"
_KEYRING: Final = "/usr/share/keyrings/debian-archive-keyring.gpg"
_DISK_BYTES: Final = 20 << 30


def prepare(kernel: str) -> None:
    """Unpack a kernel below HOME, unless it is there, and build its initial RAM disk."""
    top = HOME / kernel
    if not (top / "linux").exists():
        shutil.rmtree(top, ignore_errors=True)
        top.mkdir(parents=True)
        _download(SUITES[kernel], top)
        # The kernel needs its own suite's C library. A path of the same length finds that loader in the working directory.
        program = (top / "usr/bin/linux.uml").read_bytes().replace(b"/lib64/ld-linux-x86-64", b".//////ld-linux-x86-64", 1)
        (top / "linux").write_bytes(program)
    (top / "linux").chmod(0o755)
    with tempfile.TemporaryDirectory() as name:
        ram = Path(name)
        for directory in ("bin", "new"):
            (ram / directory).mkdir()
        shutil.copy("/bin/busybox", ram / "bin")
        shutil.copy(Path(__file__).with_name("init"), ram)
        for module in ("fuse", "overlay", "loop"):
            for file in top.rglob(f"{module}.ko*"):
                content = file.read_bytes()
                (ram / f"{module}.ko").write_bytes(lzma.decompress(content) if file.suffix == ".xz" else content)
        run("busybox", "cpio", "-o", "-H", "newc", "-F", top / "initrd", cwd=ram, stdin=run("find", ".", cwd=ram))


def _download(suite: str, into: Path) -> None:
    """Unpack a suite's kernel and C library. The mirror is DEBIAN_MIRROR, or that of this machine."""
    mirrors = os.environ.get("DEBIAN_MIRROR") or run("apt-get", "indextargets", "--format=$(REPO_URI)", "Label: Debian")
    if not mirrors:
        raise SystemExit("cannot download the kernels, because apt has no mirror of Debian; name one in DEBIAN_MIRROR")
    with tempfile.TemporaryDirectory() as name:
        apt = Path(name)
        (apt / "lists/partial").mkdir(parents=True)
        (apt / "status").touch()
        (apt / "sources").write_text(f"deb [signed-by={_KEYRING}] {mirrors.split()[0]} {suite} main\n")
        places = {
            "Etc::SourceList": "sources",
            "Etc::SourceParts": "",
            "State::Lists": "lists",
            "State::status": "status",
            "Cache": "",
        }
        options = [f"-oDir::{setting}={apt / place}" for setting, place in places.items()]
        run("apt-get", *options, "update")
        run("apt-get", *options, "download", "user-mode-linux", "libc6", cwd=apt)
        for package in apt.glob("*.deb"):
            run("dpkg-deb", "--extract", package, into)


def boot(kernel: str, command: Sequence[str], job: Path, cpu: int, limit_s: float) -> int | None:
    """Run a command as root in the clone, and return its exit code, or None if the guest has crashed or hung.

    The guest can write to the directory `job`, as /run/job. Its output goes to job/log, and its release to job/release.
    """
    top = HOME / kernel
    shutil.rmtree(job, ignore_errors=True)
    job.mkdir(parents=True)
    env = {name: os.environ[name] for name in ("PATH", "LANG", "KEELFS_TEST_PODS") if name in os.environ}
    env |= {"HOME": "/var/tmp/home", "TMPDIR": "/var/tmp", "HYPOTHESIS_STORAGE_DIRECTORY": "/var/tmp/hypothesis"}
    line = shlex.join(["env", "-C", str(ROOT), *map("=".join, env.items()), *command])
    (job / "script").write_text(f"uname -r >/run/job/release\n{line}\necho $? >/run/job/code\n")
    with tempfile.NamedTemporaryFile(dir=job) as disk, open(job / "log", "wb") as log:
        disk.truncate(_DISK_BYTES)
        run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", disk.name)
        options = ["mem=3G", f"initrd={top}/initrd", f"ubd0={disk.name}", f"uml_dir={top}", "con=null", "con0=null,fd:1"]
        options += ["quiet", "panic=-1", f"job={job}"]
        # On one CPU, a guest's system calls are much faster. Its console must be a pipe.
        guest = subprocess.Popen(
            ["taskset", "-c", str(cpu), "sh", "-c", 'LD_LIBRARY_PATH=. "$@" 2>&1 | cat', "sh", top / "linux", *options],
            cwd=next(top.rglob("libc.so.6")).parent,
            env={"TMPDIR": "/dev/shm"},
            stdin=subprocess.DEVNULL,
            stdout=log,
        )
        with contextlib.suppress(subprocess.TimeoutExpired):
            guest.wait(limit_s)
        subprocess.run(["pkill", "-KILL", "--full", f"ubd0={disk.name}"], check=False)  # the kernel has left our session
        guest.wait()
    return int((job / "code").read_text()) if (job / "code").exists() else None
