"""A container registry beside the control plane, and skopeo to push to it. Both come from Debian."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from tests.kit.real import debian
from tests.kubernetes.harness.site import ADDRESS, Site

NAME: Final = f"{ADDRESS}:5000"  # without TLS
_PACKAGES: Final = ("docker-registry", "skopeo", "libgpgme11", "libassuan0", "libgpg-error0", "libdevmapper1.02.1")
_SKOPEO: Final = """#!/bin/sh
export LD_LIBRARY_PATH=$(echo {here}/usr/lib/*-linux-gnu):$(echo {here}/lib/*-linux-gnu)
exec {here}/usr/bin/skopeo --insecure-policy --registries-conf={here}/registries.conf "$@"
"""


def start(site: Site) -> Path:
    """Start the registry, and return the directory that contains skopeo."""
    directory = site.directory / "registry"
    debian.unpack(_PACKAGES, directory)
    settings = {"version": "0.1", "http": {"addr": NAME}, "storage": {"filesystem": {"rootdirectory": f"{directory}/data"}}}
    (directory / "config.yml").write_text(json.dumps(settings))
    (directory / "registries.conf").write_text(f'[[registry]]\nlocation = "{NAME}"\ninsecure = true\n')
    (directory / "skopeo").write_text(_SKOPEO.format(here=directory))
    (directory / "skopeo").chmod(0o755)
    site.spawn("registry", directory / "usr/bin/docker-registry", "serve", directory / "config.yml")
    return directory
