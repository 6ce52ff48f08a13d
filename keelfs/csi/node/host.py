"""The node: its directories, its settings, and its way to Kubernetes. All mounts share this."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.csi.names import DRIVER
from keelfs.csi.node import control_groups
from keelfs.csi.node.settings import PluginSettings

if TYPE_CHECKING:
    from pathlib import Path

    from keelfs.csi.node.cluster import Cluster

_UPGRADE_EVERY_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Times:
    """The node plugin's timeouts and intervals, in seconds."""

    stage_s: float = 45.0  # a call waits for a mount pod. The kubelet gives up after 120 s
    unstage_s: float = 20.0  # a call waits until the data is stored; the mount then goes on alone
    unclaimed_s: float = 300.0  # a mount that never became ready waits for another call
    abandon_s: float = 300.0  # a mount without users waits for a pod that stores its data
    report_s: float = 30.0  # a problem lasts before the application pods get an event
    usage_s: float = 10.0  # a mount has to report its usage, which is then reused for as long
    settings_s: float = 2.0  # between looks at the settings file
    maintenance_s: float = 3600.0  # between renewals of tokens, and searches for leftovers
    token_s: int = 24 * 3600  # so a mount outlasts a driver that is away for most of a day


@dataclass(slots=True)
class Host:
    """The node on which the plugin runs. `key_dir` holds the Secrets of running mounts, and should be in memory."""

    name: str
    kubelet_dir: Path
    key_dir: Path
    settings_file: Path
    cluster: Cluster
    times: Times = field(default_factory=Times)
    settings: PluginSettings = field(default_factory=PluginSettings)
    labels: dict[str, str] | None = None  # of the Node object; None until the API server has answered
    cgroup_root: Path = control_groups.ROOT
    _text: bytes | None = None
    _upgrade_s: float = 0.0

    @property
    def plugin_dir(self) -> Path:
        return self.kubelet_dir / "plugins" / DRIVER

    def volume_key_dir(self, mount_id: str) -> Path:
        """Where a mount pod finds the key of its volume. Its state directory is on a disk, next to the encrypted data."""
        return self.key_dir / f"{mount_id}.pod"

    async def read_settings(self) -> None:
        """Read the file and the node's labels, if the file has changed. Raises ClientError, and then keeps the old settings."""
        try:
            text = self.settings_file.read_bytes()
        except OSError as error:
            raise ClientError(f"cannot read {self.settings_file}: {error.strerror}", exit_code=ExitCode.USAGE) from None
        if text != self._text:
            PluginSettings.parse(text, {})  # a wrong file costs no request
            labels = (await self.cluster.node()).get("labels", {})
            self.settings, self.labels, self._text = PluginSettings.parse(text, labels), labels, text

    async def forget_labels(self) -> None:
        """Let the next `read_settings` ask for the node's labels again."""
        self._text = None

    def may_upgrade(self) -> bool:
        """Take the next turn to upgrade a mount, if it is due. Mounts take turns, as each needs two pods for a moment."""
        if time.monotonic() < self._upgrade_s:
            return False
        self._upgrade_s = time.monotonic() + _UPGRADE_EVERY_S
        return True
