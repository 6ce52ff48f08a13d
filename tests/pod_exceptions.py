"""The tests that cannot have some traits of a pod: the traits, the reason, and parts of the tests' IDs.

If a test's mount is shared with the other tests of its file, name the whole file.
"""

from __future__ import annotations

from typing import Final

from tests.kit.real.pod_traits import Trait

EXCEPTIONS: Final = (
    (
        Trait.UNSEEN,
        "the mount must identify the program: for commands without credentials, ID maps, statistics, or to see it killed",
        [
            "test_user_commands",
            "test_fuse_idmap",
            "test_cli_profile",
            "test_fuse_killed_callers",
            "test_fuse_gates",
            "test_fuse_hanging_store",
            "test_dead_mount",
        ],
    ),
    (
        Trait.OLD_INIT,
        "the feature needs a newer kernel",
        ["/passthrough/", "test_fuse_idmap", "test_fuse_direct_reads"],
    ),
    (
        Trait.TOKEN,
        "the test works on the whole volume",
        ["test_pid_namespaces"],
    ),
)
