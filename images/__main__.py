"""`python -m images`: write the image of this checkout to an archive."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from images.archive import write_archive
from images.layers import digest_of
from images.recipe import NAME, keelfs_image
from images.sources import ImageError


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m images", description="Build the container image of KeelFS.")
    parser.add_argument("--name", default=NAME, help="REPOSITORY:TAG (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=Path("dist/keelfs-image.tar"), help="the archive (default: %(default)s)")
    parser.add_argument("--cache", type=Path, default=Path("build/image"), help="delete it to get Debian's updates")
    options = parser.parse_args()
    options.out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        try:
            image = keelfs_image(options.cache, Path(work), options.name)
        except ImageError as error:
            sys.exit(f"cannot build the image: {error}")
        write_archive([image], options.out)
    print(f"{options.out}: {image.name}, {options.out.stat().st_size >> 20} MiB, image ID {digest_of(image.config)}")


if __name__ == "__main__":
    main()
