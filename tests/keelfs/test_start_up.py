"""What a mount loads: thousands of nodes start one, and each pays for it in time and memory."""

from __future__ import annotations

import subprocess
import sys

#: Administration, certificates and S3 are for those who use them. Of the state machine, a mount has what it applies itself.
NOT_NEEDED = (
    "grpc",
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


def test_a_mount_loads_nothing_of_administration_or_of_the_server():
    code = (
        "import sys, keelfs.fuseclient.mount; from keelfs.cli.main import make_app; make_app(['mount']); "
        f"print([name for name in {NOT_NEEDED} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
