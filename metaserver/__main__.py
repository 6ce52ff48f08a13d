"""`python -m keelfs.metaserver`: a minimal entry point for tests and benchmarks. Users run `keelfs server`."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from keelfs.base import no_proxy
from keelfs.base.exit_codes import ServerExitCode
from keelfs.base.log import configure_logs
from keelfs.metaserver.config import ServerConfig, ServerError
from keelfs.metaserver.port.ports import ServedAddresses
from keelfs.metaserver.server import serve

if TYPE_CHECKING:
    from keelfs.tls.contexts import TlsFiles


def _announce(ready_fd: int | None, addresses: ServedAddresses) -> None:
    """Write one line with the server's addresses to `ready_fd`."""
    if ready_fd is not None:
        os.write(ready_fd, f"ready {addresses.listen} {addresses.admin}\n".encode("ascii"))
        os.close(ready_fd)


def parse(argv: Sequence[str] | None) -> tuple[ServerConfig, int | None]:
    """Parse the arguments into a config and the descriptor for the readiness line. Raises ServerError, SystemExit."""
    parser = argparse.ArgumentParser(
        prog="metaserver", description="KeelFS metadata server", argument_default=argparse.SUPPRESS
    )
    option = parser.add_argument  # `dest` is a field of ServerConfig, which has the defaults
    option("--data", dest="data_dir", type=Path, required=True, metavar="DATA", help="data directory")
    option("--listen", help="host:port for clients")
    option("--admin", help="host:port for administration")
    option("--name", help="this node's name in its cluster")
    option("--group", type=int, help="the Raft group that this process serves")
    option("--peer", dest="peer_listen", metavar="ADDRESS", help="host:port for the other nodes of the cluster")
    for port_kind in ("client", "admin", "peer"):
        option(f"--advertise-{port_kind}", metavar="ADDRESS", help="address announced to others")
    for file_kind, description in (("ca", "certificate of the CA"), ("cert", "this node's certificate"), ("key", "its key")):
        option(f"--tls-{file_kind}", default=None, metavar="FILE", help=f"PEM file: {description}")
    option("--insecure", action="store_true", help="allow plaintext beyond this machine")
    option("--session-ttl", dest="session_ttl_s", type=float, metavar="SECONDS")
    option("--delete-delay", dest="delete_delay_s", type=float, metavar="SECONDS")
    option("--verify-interval", dest="verify_interval_s", type=float, metavar="SECONDS")
    option("--log-segment", dest="log_segment_bytes", type=int, metavar="BYTES")
    option("--log-retain", dest="log_retain_bytes", type=int, metavar="BYTES")
    option("--changelog-size", dest="changelog_bytes", type=int, metavar="BYTES")
    option("--changelog-keep", dest="changelog_keep_s", type=float, metavar="SECONDS")
    option("--mirror-retention", dest="mirror_retention_s", type=float, metavar="SECONDS")
    option("--ready-fd", type=int, default=None, help="file descriptor that gets a line when the server answers")
    arguments = vars(parser.parse_args(argv))
    ready_fd = arguments.pop("ready_fd")
    tls = tls_files(arguments.pop("tls_ca"), arguments.pop("tls_cert"), arguments.pop("tls_key"))
    return ServerConfig(tls=tls, **arguments), ready_fd


def tls_files(ca: str | None, cert: str | None, key: str | None) -> TlsFiles | None:
    """The TLS files, or None if none is given. Raises ServerError if only some are."""
    if ca and cert and key:
        from keelfs.tls.contexts import TlsFiles

        return TlsFiles(ca, cert, key)
    missing = [option for option, path in (("--tls-ca", ca), ("--tls-cert", cert), ("--tls-key", key)) if not path]
    if len(missing) < 3:
        raise ServerError(
            f"TLS needs all of --tls-ca, --tls-cert and --tls-key; missing: {', '.join(missing)}", ServerExitCode.CONFIG
        )
    return None


def main(argv: Sequence[str] | None = None) -> int:
    """Run the server from the command line."""
    no_proxy.is_own_program = True
    configure_logs("info", "console")
    try:
        config, ready_fd = parse(argv)
        return serve(config, partial(_announce, ready_fd))
    except ServerError as error:
        print(f"metaserver: {error}", file=sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
