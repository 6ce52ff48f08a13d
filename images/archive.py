"""An archive of images in the OCI layout. It also has the manifest that older versions of `docker load` need."""

from __future__ import annotations

import io
import json
import platform
import tarfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from images.layers import Layer, digest_of

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_MEDIA: Final = "application/vnd.oci.image"


@dataclass(frozen=True)
class Image:
    name: str  # REPOSITORY:TAG
    layers: tuple[Layer, ...]
    settings: Mapping[str, Any]  # the `config` object of the OCI image specification

    @property
    def config(self) -> bytes:
        return _json(
            {
                "architecture": _ARCHITECTURES.get(platform.machine(), platform.machine()),
                "os": "linux",
                "config": self.settings,
                "rootfs": {"type": "layers", "diff_ids": [layer.digest for layer in self.layers]},
            }
        )

    @property
    def manifest(self) -> bytes:
        return _json(
            {
                "schemaVersion": 2,
                "mediaType": f"{_MEDIA}.manifest.v1+json",
                "config": _descriptor("config.v1+json", digest_of(self.config), len(self.config)),
                "layers": [_descriptor("layer.v1.tar", layer.digest, layer.path.stat().st_size) for layer in self.layers],
            }
        )


def write_archive(images: Sequence[Image], path: Path, *, without: Collection[str] = ()) -> None:
    """`without` names the digests of layers that the reader has already."""
    index = [
        _descriptor("manifest.v1+json", digest_of(image.manifest), len(image.manifest))
        | {
            "annotations": {
                "io.containerd.image.name": image.name,
                "org.opencontainers.image.ref.name": image.name.rpartition(":")[2],
            }
        }
        for image in images
    ]
    for_docker = [
        {
            "Config": _blob(digest_of(image.config)),
            "RepoTags": [image.name],
            "Layers": [_blob(layer.digest) for layer in image.layers],
        }
        for image in images
    ]
    files = {
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": index}),
        "manifest.json": _json(for_docker),
    }
    for image in images:
        files |= {_blob(digest_of(data)): data for data in (image.config, image.manifest)}
    layers = {layer.digest: layer.path for image in images for layer in image.layers if layer.digest not in without}
    files |= {_blob(digest): source.read_bytes() for digest, source in layers.items()}
    with tarfile.open(path, "w", format=tarfile.GNU_FORMAT) as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))


def _descriptor(kind: str, digest: str, size: int) -> dict[str, Any]:
    return {"mediaType": f"{_MEDIA}.{kind}", "digest": digest, "size": size}


def _blob(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
