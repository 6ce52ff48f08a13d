"""Lets a mount leave the directory in which it was started, so that this directory's file system can be unmounted."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

#: Environment variables with paths that may be read after the change of directory.
_PATH_VARIABLES: Final = (
    *("AWS_CA_BUNDLE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    *("AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE", "GOOGLE_APPLICATION_CREDENTIALS"),
    *("KEELFS_CREDENTIALS_FILE", "KEELFS_STORE_KEYS_FILE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)


def leave(mountpoint: Path) -> str:
    """Change to the root directory, and return the previous one. The caller must have made its own paths absolute.

    At or below the mountpoint, the process stays where it is, and the result is "."."""
    try:
        previous = os.getcwd()
    except FileNotFoundError:
        previous = "/"
    if Path(previous).is_relative_to(mountpoint):  # the mount is going to hide this directory
        return os.curdir
    for name in _PATH_VARIABLES:
        if os.environ.get(name):
            os.environ[name] = os.path.join(previous, os.path.expanduser(os.environ[name]))
    os.chdir("/")
    return previous
