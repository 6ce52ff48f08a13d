"""`keelfs csi setup|join`: what the Helm chart runs for its metadata cluster."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.quantity import parse_duration
from keelfs.core.numbers import GROUPS_MAX
from keelfs.csi.names import NAMESPACE

_AGAIN_S: Final = 1.0


def setup(
    replicas: Annotated[int, typer.Option(min=1, max=9, help="Number of metadata pods.")] = 3,
    groups: Annotated[int, typer.Option(min=1, max=GROUPS_MAX, help="Number of Raft groups.")] = 1,
    days: Annotated[int, typer.Option(min=1, help="Days until a new certificate expires.")] = 365,
    client: Annotated[list[str] | None, typer.Option(help="Also issue a Secret for this identity. May be repeated.")] = None,
    operator: Annotated[str, typer.Option(help="The same, and give this identity the role operator.")] = "",
    volume: Annotated[str, typer.Option(help="Create this volume if it is missing, and give the driver a grant for it.")] = "",
    store: Annotated[str, typer.Option(help="Object store of the volume.")] = "",
    data_access: Annotated[Literal["direct", "presigned"], typer.Option(help="How mounts reach the store.")] = "presigned",
    backup_interval: Annotated[str, typer.Option(help="Time between backups of the metadata; 0 = no backups.")] = "1h",
    backups: Annotated[int, typer.Option(min=1, help="Number of backups to keep.")] = 24,
) -> None:
    """Issue and renew the certificates of the chart's metadata cluster, and create its first volume."""
    from keelfs.admin.volume.formatting import TRASH_DAYS
    from keelfs.csi.meta.setup import set_up

    settings = {
        "store": store,
        "data_access": data_access,
        "acl": True,
        "trash_days": TRASH_DAYS,
        "backup_interval_s": int(parse_duration(backup_interval)),
        "backup_count": backups,
    }
    asyncio.run(set_up(replicas, [*(client or ()), *filter(None, [operator])], days, volume, settings, operator, groups))


def join(
    pod: Annotated[str, typer.Argument(metavar="POD", help="Name of this pod.")],
    data: Annotated[Path, typer.Option(help="Data directory of the node.")],
    certs: Annotated[Path, typer.Option(help="Directory with ca.crt, POD.crt and POD.key.")],
    admin_secret: Annotated[Path, typer.Option(help="Directory with ca.crt, and tls.crt and tls.key of an administrator.")],
    record: Annotated[Path, typer.Option(help="A file that exists once the cluster has been created.")],
    namespace: Annotated[str, typer.Option(help="Namespace of this pod.")] = NAMESPACE,
) -> None:
    """Make the disk of a metadata pod a node of the chart's cluster. Tries until that succeeds."""
    from keelfs.client.session.tls import ClientTlsFiles
    from keelfs.csi.meta import addresses, membership

    node = membership.settings_of(pod, namespace, certs)
    admin = ClientTlsFiles(admin_secret / "ca.crt", admin_secret / "tls.crt", admin_secret / "tls.key")
    told = ""
    while True:
        may_found = pod == addresses.pod(0) and not record.exists()
        try:
            say(membership.prepare(data, node, addresses.any_admin(namespace), admin, may_found=may_found))
            return
        except ClientError as error:
            if told != (told := str(error)):
                say(f"{pod} has an empty disk, and waits until a majority of the other pods lets it join: {told}")
            time.sleep(_AGAIN_S)
