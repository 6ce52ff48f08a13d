"""Flags of the real programs, with their defaults. Any other flag is refused: look it up before you add it here."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any, Final

from keelfs.base.quantity import parse_duration

_ALL: Final = {"csi-address": "/run/csi/socket", "http-endpoint": "", "v": 0}
_CONTROLLERS: Final = _ALL | {
    "leader-election": False,
    "leader-election-namespace": "",
    "retry-interval-max": 300.0,
    "kube-api-qps": 5,
    "kube-api-burst": 10,
}
#: A float is a duration in seconds.
_FLAGS: Final[dict[str, dict[str, Any]]] = {
    "provisioner": {
        **_CONTROLLERS,
        "timeout": 10.0,
        "worker-threads": 100,
        "extra-create-metadata": False,
        "controller-publish-readonly": False,
        "immediate-topology": True,
    },
    "resizer": {**_CONTROLLERS, "timeout": 10.0, "workers": 10, "handle-volume-inuse-error": True},
    "snapshotter": {**_CONTROLLERS, "timeout": 60.0, "worker-threads": 10, "extra-create-metadata": False},
    "registrar": {**_ALL, "timeout": 1.0, "kubelet-registration-path": "", "plugin-registration-path": "/registration"},
    "snapshot_controller": {"http-endpoint": ""},
}


def parse(role: str, words: Sequence[str]) -> argparse.Namespace:
    """Parse the flags of a role. Exits if a flag is invalid."""
    parser = argparse.ArgumentParser(role, allow_abbrev=False)
    for name, default in _FLAGS[role].items():
        if isinstance(default, bool):
            parser.add_argument(
                f"--{name}", default=default, nargs="?", const=True, type={"true": True, "false": False}.__getitem__
            )
        else:
            parser.add_argument(f"--{name}", default=default, type=parse_duration if type(default) is float else type(default))
    return parser.parse_args(words)
