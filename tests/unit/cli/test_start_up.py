"""What a mount loads: thousands of nodes start one, and each pays for it in time and memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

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
