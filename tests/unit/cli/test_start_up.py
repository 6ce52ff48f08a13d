"""What mounts and commands load: thousands of nodes start them, and each pays for it in time and memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from bench.startup import COMMANDS, FILL

#: Administration, certificates and S3 are for those who use them. Of the state machine, a mount has what it applies itself.
NOT_NEEDED = (
    "grpc",
    "rich",
    "boto3",
    "cryptography",
    "lmdb",
    "pysyncobj",
    "raft",
    "keelfs.metaserver.leader",
    "keelfs.metaserver.store",
    "keelfs.core.machine",
    "keelfs.core.repair",
    "keelfs.core.invariants",
)
#: A command that asks the mount needs no connection, no store and no operations.
NOT_FOR_USERS = (
    "grpc",
    "boto3",
    "cryptography",
    "pydantic",
    "structlog",
    "keelfs.client.session.meta_client",
    "keelfs.core.entry",
    "keelfs.objects.block",
)
_RUN_COMMANDS = f"""
import contextlib, os, sys
from keelfs.base import mount_table
from keelfs.cli.main import main
from keelfs.config import target

mount_table.mount_lines = lambda _: ["1 1 0:1 / " + os.getcwd() + " rw - fuse.keelfs keel://127.0.0.1:1/main rw"]
os.getxattr = lambda path, name, real=os.getxattr: b"1" if name == target.junctions.INODE else real(path, name)
for line in {COMMANDS}:
    sys.argv[1:] = line.split()
    with contextlib.suppress(SystemExit):
        main()
    assert not (loaded := sys.modules.keys() & {NOT_FOR_USERS}), (line, loaded)
"""


def test_a_mount_loads_nothing_of_administration_or_of_the_server(tmp_path: Path) -> None:
    """The command runs up to the point where it would connect."""
    code = (
        "import sys, keelfs.fuseclient.mount as mount, keelfs.admin.mounting.holding; from keelfs.cli.main import main; "
        f"mount.run_mount = lambda *_: print([name for name in {NOT_NEEDED} if name in sys.modules]) or 0; main()"
    )
    words = "mount", "keel://127.0.0.1:1/main", tmp_path
    done = subprocess.run([sys.executable, "-c", code, *words], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_a_command_for_volumes_loads_no_operations() -> None:
    """They would take a tenth of the second in which `volume list` has to show 10,000 volumes."""
    code = "import sys, keelfs.cli.commands.volume, keelfs.admin.node.all_groups; sys.exit('keelfs.core.entry' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_users_commands_load_no_heavy_libraries(tmp_path: Path) -> None:
    """A local directory stands in for the mount, so each command runs up to its first request."""
    subprocess.run(["sh", "-c", FILL], cwd=tmp_path, check=True)
    program, env = [sys.executable, "-c", _RUN_COMMANDS], {"HOME": str(tmp_path)}
    done = subprocess.run(program, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    # --version, warmup and `file remove` open no session.
    assert done.stderr.count("cannot ask the mount") == len(COMMANDS) - 3, done.stderr
