"""Downloads a state image from a node into a file.

The image is received under a temporary name and verified, so a file with the final name is complete, durable and intact. Only
its owner can read it, because it contains every file name and the data of small files.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from pathlib import Path

from keelfs.admin.node.node_directory import open_image
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.forked import Progress, silent
from keelfs.base.local_files import drafting
from keelfs.protos import admin_pb2
from keelfs.raft.image.file import FILE_MAX, ImageDamaged


def download(pieces: Iterable[admin_pb2.ImagePiece], target: Path, *, progress: Progress = silent) -> int:
    """Write the pieces to `target`, replacing it, and return the size. `progress` counts bytes. Raises ClientError."""
    with failing_as(f"cannot write {target}"), drafting(target) as file:
        received = size = 0
        for has_data, group in groupby(pieces, lambda piece: bool(piece.data)):
            with progress("downloading the metadata" if has_data else "the node saves the metadata") as advance:
                for piece in group:
                    received += len(piece.data)
                    size = piece.size
                    if not received <= size <= FILE_MAX:
                        raise ClientError(f"the node sent {received} bytes of a state image of {size} bytes; try another node")
                    file.write(piece.data)
                    advance(len(piece.data) or piece.saved, size)
        if received != size or not size:
            raise ClientError(f"the state image ended after {received} of {size} bytes; try again")
        file.flush()
        with progress("checking the download") as advance, open_image(Path(file.name)) as reader:
            try:
                for chunk in reader.chunks():
                    advance(len(chunk), size)
            except ImageDamaged as error:
                raise ClientError(f"the state image is damaged: {error}; try again") from error
            except OSError as error:
                raise ClientError(f"cannot read {target}: {error.strerror}") from error
    return size
