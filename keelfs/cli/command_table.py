"""Every command of `keelfs`, in the order of `--help`. __init__.py lists what a new command needs.

The table names the functions instead of importing them: imports take most of a short command's time.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from keelfs.base.exit_codes import ExitCode, FsckExitCode
from keelfs.cli.command import SettingOptions
from keelfs.cli.credentials import KeyOptions, TlsOptions, TokenOptions
from keelfs.cli.store_options import DownloadOptions, StoreOptions


class Runs(NamedTuple):
    """A command. `function` is relative to keelfs.cli.commands; its docstring is the command's help."""

    function: str
    setting_options: tuple[type[SettingOptions], ...] = ()
    usage_code: int = ExitCode.USAGE


class Lists(NamedTuple):
    """A group of commands: those whose names start with its name."""

    help: str
    hidden: bool = False


_TLS: Final = (TlsOptions,)
_TLS_TOKEN: Final = (TlsOptions, TokenOptions)
_TLS_KEY: Final = (TlsOptions, KeyOptions)
_TLS_TOKEN_KEY: Final = (TlsOptions, TokenOptions, KeyOptions)
_DATA: Final = (StoreOptions, *_TLS_TOKEN_KEY)

#: The rows under each heading of `keelfs --help`.
SECTIONS: Final[dict[str, dict[str, Runs | Lists]]] = {
    "Get started": {
        "up": Runs("up.up"),
        "down": Runs("up.down"),
        "format": Runs("volume.format_volume", _TLS_KEY),
        "mount": Runs("mount.mount", _DATA),
        "umount": Runs("mount.umount"),
        "status": Runs("status.status", _TLS),
    },
    "Work with files": {
        "file": Lists("Inspect, clone and remove files and whole trees."),
        "file info": Runs("info.info", _TLS),
        "file summary": Runs("summary.summary", _TLS),
        "file clone": Runs("clone.clone", _TLS_TOKEN),
        "file remove": Runs("trash.remove", _TLS),
        "trash": Lists("List and restore removed files."),
        "trash list": Runs("trash.list_removed", _TLS_TOKEN),
        "trash restore": Runs("trash.restore", _TLS_TOKEN),
        "snapshot": Lists("Keep versions of directories."),
        "snapshot create": Runs("snapshot.create", _TLS_TOKEN),
        "snapshot list": Runs("snapshot.list_snapshots", _TLS_TOKEN),
        "snapshot diff": Runs("snapshot.diff", _TLS_TOKEN),
        "snapshot delete": Runs("snapshot.delete", _TLS_TOKEN),
        "snapshot hold": Runs("snapshot.hold", _TLS_TOKEN),
        "snapshot release": Runs("snapshot.release", _TLS_TOKEN),
        "snapshot schedule": Runs("snapshot.schedule", _TLS_TOKEN),
        "snapshot restore": Runs("snapshot_restore.restore", _TLS_TOKEN),
        "watch": Runs("watch.watch", _TLS),
        "warmup": Runs("warmup.warmup"),
        "import": Runs("transfer.import_objects", _DATA),
        "export": Runs("transfer.export_files", _DATA),
    },
    "Manage volumes and access": {
        "volume": Lists("List, change, encrypt, dump and delete volumes."),
        "volume list": Runs("volume.list_volumes", _TLS),
        "volume show": Runs("volume.show_volume", _TLS),
        "volume set": Runs("volume.set_volume", _TLS),
        "volume move": Runs("volume.move_volume", _TLS),
        "volume destroy": Runs("volume.destroy_volume", _TLS),
        "volume attach": Runs("junction.attach", _TLS),
        "volume detach": Runs("junction.detach", _TLS),
        "volume junctions": Runs("junction.list_junctions", _TLS),
        "volume key": Lists("Create and rotate the keys of encrypted volumes."),
        "volume key create": Runs("key.create"),
        "volume key enable": Runs("key.enable", _TLS_KEY),
        "volume key rotate": Runs("key.rotate", _TLS_KEY),
        "volume dump": Runs("dump.dump", _TLS),
        "volume load": Runs("dump.load", _TLS),
        "volume release": Runs("volume.release_volume", _TLS),
        "volume claim": Runs("volume.claim_volume", _TLS),
        "quota": Lists("Set and show limits of directories and users."),
        "quota set": Runs("quota.set_quota", _TLS),
        "quota unset": Runs("quota.unset_quota", _TLS),
        "quota get": Runs("quota.get_quota", _TLS),
        "quota list": Runs("quota.list_quotas", _TLS),
        "quota check": Runs("quota.check_quotas", _TLS),
        "grant": Lists("Say who may mount and administer what."),
        "grant add": Runs("grant.add", _TLS),
        "grant list": Runs("grant.list_grants", _TLS),
        "grant show": Runs("grant.show", _TLS),
        "grant revoke": Runs("grant.revoke", _TLS),
        "token": Lists("Create short-lived credentials for programs without a certificate."),
        "token create": Runs("token.create", _TLS),
        "token login": Runs("token.login", _TLS),
        "token show": Runs("token.show", (TokenOptions,)),
    },
    "Run servers": {
        "server": Runs("server.server"),
        "cluster": Lists("Create, change and repair a cluster; its certificates and dashboard."),
        "cluster init": Runs("cluster.nodes.init"),
        "cluster add": Runs("cluster.nodes.add"),
        "cluster promote": Runs("cluster.members.promote", _TLS),
        "cluster remove": Runs("cluster.members.remove", _TLS),
        "cluster transfer": Runs("cluster.members.transfer", _TLS),
        "cluster reconnect": Runs("cluster.members.reconnect", _TLS),
        "cluster finalize": Runs("cluster.members.finalize", _TLS),
        "cluster group": Lists("Add, list, move and drain Raft groups."),
        "cluster group add": Runs("cluster.groups.add", _TLS),
        "cluster group list": Runs("cluster.groups.list_groups", _TLS),
        "cluster group set": Runs("cluster.groups.set_nodes", _TLS),
        "cluster group drain": Runs("cluster.groups.drain", _TLS),
        "cluster dashboard": Runs("observe.dashboard.dashboard", _TLS),
        "cluster certs": Lists("Create, renew and show certificates."),
        "cluster certs make": Runs("certs.make"),
        "cluster certs init": Runs("certs.init"),
        "cluster certs node": Runs("certs.node"),
        "cluster certs client": Runs("certs.client"),
        "cluster certs renew": Runs("certs.renew"),
        "cluster certs add-ca": Runs("certs.add_ca"),
        "cluster certs reissue": Runs("certs.reissue"),
        "cluster certs drop-ca": Runs("certs.drop_ca"),
        "cluster certs show": Runs("certs.show"),
        "cluster verify": Runs("cluster.verify.verify", _TLS),
        "cluster recover": Runs("cluster.nodes.recover"),
        "cluster waive": Runs("cluster.nodes.waive"),
        "backup": Lists("Set up, check and restore the backups that survive the servers."),
        "backup setup": Runs("backup.setup", _TLS),
        "backup run": Runs("backup.run", _TLS),
        "backup list": Runs("backup.list_backups", _TLS),
        "backup verify": Runs("backup.verify", _TLS),
        "backup restore": Runs("backup.restore"),
        "backup delete": Runs("backup.delete", _TLS),
        "mirror": Lists("Create and manage mirrors of a cluster."),
        "mirror create": Runs("mirror.create"),
        "mirror status": Runs("mirror.status", _TLS),
        "mirror store": Runs("mirror.set_store", _TLS),
        "mirror copy": Runs("mirror.copy", _TLS),
        "mirror list": Runs("mirror.list_", _TLS),
        "mirror forget": Runs("mirror.forget", _TLS),
        "mirror promote": Runs("mirror.promote", _TLS),
        "mirror follow": Runs("mirror.follow", _TLS),
        "mirror lost": Runs("mirror.lost", _TLS),
        "mirror demote": Runs("mirror.demote"),
        "gateway": Lists("Serve a volume over S3 or WebDAV, without a mount."),
        "gateway s3": Runs("gateway.s3", _DATA),
        "gateway webdav": Runs("gateway.webdav", _DATA),
        "csi": Lists("Run the components of the CSI driver. Only the Helm chart's pods do.", hidden=True),
        "csi controller": Runs("csi.controller.controller"),
        "csi node": Runs("csi.node.node"),
        "csi setup": Runs("csi.meta.setup"),
        "csi join": Runs("csi.meta.join"),
        "csi webhook": Runs("csi.sidecar.webhook"),
        "csi mounter": Runs("csi.sidecar.mounter"),
    },
    "Monitor and maintain": {
        "top": Runs("observe.top.top", _TLS),
        "doctor": Runs("observe.doctor.doctor", _TLS_TOKEN),
        "client": Lists("Profile, benchmark, upgrade and set up this machine's mounts."),
        "client profile": Runs("observe.requests.profile"),
        "client log": Runs("observe.requests.log"),
        "client bench": Runs("bench.bench"),
        "client upgrade": Runs("mount.upgrade"),
        "client cache": Runs("cache.cache", (DownloadOptions, *_TLS_TOKEN)),
        "client install-mount-helper": Runs("mount.install_mount_helper"),
        "fsck": Runs("fsck.fsck", _TLS_KEY, FsckExitCode.USAGE),
        "gc": Runs("gc.gc", _TLS),
        "compact": Runs("compact.compact", _TLS_TOKEN_KEY),
        "demo": Runs("demo.demo"),
    },
}
COMMANDS: Final = {name: row for rows in SECTIONS.values() for name, row in rows.items()}
