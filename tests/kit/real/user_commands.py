"""Runs `keelfs` as a user who has no credentials, so that it asks the mount."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
from typing import Any

from tests.kit.needs import require
from tests.kit.real.users import User
from tests.kit.real.zygote import zygote

_VARIABLE = "KEELFS_TEST_USER"


def keelfs_as(user: User, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command as `user`. Even root finds no record of the mount, as in a container."""
    require("other-users")
    env = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "KEELFS_DEBUG": "1", _VARIABLE: json.dumps(user)}
    process = zygote().run([*map(str, arguments)], env, "", "", patch=__name__)
    assert not (check and process.returncode), f"keelfs {arguments} as {user}: {process.stderr}"
    return process


def patch() -> None:
    """Become the user. Only imports keep root's access, because the checkout may be closed to others."""
    from keelfs.config.mounted import MountRecord

    user, libc = User(*json.loads(os.environ[_VARIABLE])), ctypes.CDLL(None)
    importer: Any = sys.modules["_frozen_importlib"]
    load = vars(importer)["_find_and_load"]

    def load_as_root(*arguments: object) -> object:
        before = libc.setfsuid(0)
        try:
            return load(*arguments)
        finally:
            libc.setfsuid(before)

    vars(importer)["_find_and_load"] = load_as_root
    MountRecord.pid = lambda self: None  # type: ignore[method-assign]
    os.chdir("/")
    os.setgroups(user.groups)
    os.setresgid(user.gid, user.gid, user.gid)
    os.setresuid(user.uid, user.uid, 0)
