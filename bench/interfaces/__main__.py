"""`python -m bench.interfaces`: small and large inputs through each interface that users call, beside its peer.

Needs root, JuiceFS, etcd and s3fs: `make bench-interfaces`. Every result is compared with the input.
"""

from __future__ import annotations

import argparse
import importlib.util
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench import peers
from bench.grpc_calls import BATCH
from bench.interfaces import calls, copies, files, samples
from bench.interfaces.samples import SIZES, Sample
from bench.interfaces.site import Site
from bench.models.site import Settings, find_minio
from bench.programs import interleaved
from bench.recording import record
from bench.systems import ETCD, JUICEFS
from keelfs.base.log import configure_logs

TABLE: Final = "interfaces"
_SIDES: Final = ("keelfs", "peer")


class Part(NamedTuple):
    title: str
    against: str
    keelfs: Callable[[Site], list[Sample]]
    peer: Callable[[Site], list[Sample]]


def _gateway(title: str, against: str, protocol: str) -> Part:
    return Part(title, against, *(partial(side, protocol=protocol) for side in (files.keelfs_gateway, files.juicefs_gateway)))


PARTS: Final = {
    "mount": Part(
        "mount",
        "JuiceFS's mount",
        lambda site: files.mount(site, site.keelfs, "mount"),
        lambda site: files.mount(site, site.juicefs, "mount"),
    ),
    "api": Part("Python API", "JuiceFS's mount", files.python_api, lambda site: files.mount(site, site.juicefs, "api")),
    "fsspec": Part("fsspec", "s3fs", files.keel_urls, files.s3fs),
    "s3": _gateway("S3 gateway", "`juicefs gateway`", "s3"),
    "webdav": _gateway("WebDAV", "`juicefs webdav`", "webdav"),
    "transfer": Part("commands", "`juicefs sync`", copies.keelfs_transfer, copies.juicefs_transfer),
    "mirror": Part("mirror", "`juicefs sync`", copies.keelfs_mirror, copies.juicefs_mirror),
    "grpc": Part("gRPC", "etcd", partial(calls.calls, is_etcd=False), partial(calls.calls, is_etcd=True)),
}


def parse_options() -> argparse.Namespace:
    parser = peers.parser_for("interfaces", __doc__, PARTS)
    peers.add_juicefs(parser)
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--only", choices=SIZES, help="skip the files of the other size")
    options = parser.parse_args()
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    if options.record and (set(options.parts) != set(PARTS) or options.only):
        parser.error("--record replaces the whole table; run all parts with both sizes")
    if "fsspec" in options.parts and importlib.util.find_spec("s3fs") is None:
        parser.error("the part fsspec needs s3fs; run `make bench-interfaces`")
    return options


def _conditions(options: argparse.Namespace) -> str:
    small, large = round(samples.SMALL_FILES * options.scale), samples.LARGE_BYTES * options.scale / 1e6
    return (
        f"Small: {small:,} files of 1 to 64 KiB. Large: {samples.LARGE_FILES} files of {large:.0f} MB. "
        f"They come from {files.THREADS} threads, or in one call of fsspec; the commands and the mirror get "
        f"{copies.COPIES} times as many.\n"
        f"For gRPC, small is single requests and large is batches of {BATCH}, with {calls.IN_FLIGHT} calls in flight. "
        "For the changelog, small is following one change at a time, and large is catching up.\n"
        f"A ratio above 1 means that KeelFS is faster; it is the median of {options.rounds} rounds, with their range. "
        "The CPU seconds are KeelFS's / the peer's, with the caller and MinIO.\n"
        "KeelFS has three nodes; beside etcd, both have one. Only the mounts and KeelFS's gateways serve the plain user."
    )


def compare(options: argparse.Namespace) -> None:
    """Run all rounds, and print the table. Raises BenchError, ClientError."""
    configure_logs("warning", "console")
    options.minio = find_minio(Settings(options.home, minio=options.minio))
    options.systems = [JUICEFS, *[ETCD] * ("grpc" in options.parts)]
    setup, versions = peers.setup_for(options)
    inputs = {size: samples.files_of(size, options.scale) for size in ([options.only] if options.only else SIZES)}
    parts = [part for name, part in PARTS.items() if name in options.parts]
    results: samples.Results = {(part.title, part.against): ([], []) for part in parts}
    for number in range(options.rounds):
        with ExitStack() as stack:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="interfaces-", dir=options.home)))
            store = peers.start_minio(stack, options.minio, home)
            site = Site(stack, setup._replace(home=home, store=store), inputs, options.scale, tuple(options.mount_options))
            for part in parts:
                for side in (side for turn, side in interleaved(_SIDES, options.rounds) if turn == number):
                    found = getattr(part, side)(site)
                    results[part.title, part.against][_SIDES.index(side)].extend(found)
                    for operation, size, _, _, seconds, cpu_s in found:
                        print(f"{part.title}, {side}, {operation}, {size}: {seconds:.2f} s, CPU {cpu_s:.2f} s", file=sys.stderr)
    print(text := f"{samples.table(results)}\n\n{_conditions(options)}\n{versions}")
    if options.record:
        record(TABLE, text)


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
