"""The leader's answer to an attach. Each new stream has a new Attachment."""

from __future__ import annotations

from dataclasses import dataclass, field

from keelfs.client.session.terms import Terms
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import STAMPED


@dataclass(frozen=True, slots=True)
class Attachment:
    """The parsed answer to an attach. The defaults describe a client that has not attached yet."""

    volume_id: int = 0
    root: int = 0  # the inode of the mounted directory
    cluster: str = ""  # id of the cluster that owns the volume's data
    session_cluster: str = ""  # id of the cluster that has the session; a restore, recovery or promotion changes it
    settings: VolumeSettings = field(default_factory=lambda: VolumeSettings(""))
    terms: Terms = field(default_factory=Terms)
    ttl_s: float = 0.0  # a silent session expires after this time
    certificate_expires_s: int = 0  # as in Attached
    #: Whether the volume has any byte limit (files/quota_reservation.py).
    limited: bool = False
    #: Whether the service keeps a removed file for this session until its Open has had time to arrive (files/open_cache.py).
    cached_opens: bool = False
    #: Whether the client has lost the right to cache. No change of another mount waits for it then.
    uncached: bool = False
    #: The number of the snapshot that `root` is in, or 0. Unlike inode numbers, snapshot numbers are never reused.
    snapshot: int = 0
    #: The stamps of the open files that the new stream watches, by inode (files/kept_pages.py).
    stamps: dict[int, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, attached: pb.Attached) -> Attachment:
        """Parse the answer to an attach. Raises ClientError if this client cannot read the settings or the grant."""
        terms = Terms.parse(attached.grant_json)
        return cls(
            volume_id=attached.volume_id,
            root=attached.root,
            cluster=attached.cluster,
            session_cluster=attached.source_cluster or attached.cluster,
            settings=VolumeSettings.parse(attached.settings_json),
            terms=terms,
            ttl_s=max(attached.ttl_ms, 1) / 1000,
            certificate_expires_s=attached.certificate_expires_s,
            limited=attached.limited,
            cached_opens=attached.cached_opens,
            uncached=attached.uncached,
            snapshot=attached.snapshot,
            stamps=dict(STAMPED.iter_unpack(attached.stamps)) if not len(attached.stamps) % STAMPED.size else {},
        )
