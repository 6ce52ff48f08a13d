"""A mirror of the cluster under test: one node on a host of its own, at which clients mount."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from jepsen.network import Lab, run
from jepsen.programs import Program
from keelfs.admin.node.local_plan import VOLUME, LocalNode, LocalPlan
from keelfs.client.volume_url import parse_address
from keelfs.tls.certificates import make_node


class Mirror:
    """A single-node mirror. `place` has its addresses and its name, which is also its host's name."""

    def __init__(self, home: Path, lab: Lab, source: LocalPlan, place: LocalNode, module: Sequence[str]) -> None:
        self._data = home / "mirror"
        self._source = source
        self._lab = lab
        self._place = place
        self.name = place.name
        self.url = f"keel://{place.listen}/{VOLUME}"
        arguments = ["server", "--data", self._data]
        self.program = Program(arguments, home / f"{place.name}.log", prefix=lab.prefix(place.name), module=module)

    def start(self) -> None:
        """Create the mirror from the source's current state, and start it. Raises LabError, ProgramError."""
        certs = self._data.with_name("mirror-certs")
        shutil.copytree(self._source.certs, certs)
        make_node(certs, self.name, [parse_address(self._place.listen).host, "127.0.0.1"])
        options = ["--source", self._source.nodes[0].listen, "--data", self._data, "--name", self.name]
        options += ["--listen", self._place.listen, "--peer", self._place.peer, "--certs", certs]
        run(*self._lab.prefix(self.name), sys.executable, "-m", "keelfs", "mirror", "create", *options)
        self.program.start()

    def stop(self) -> None:
        self.program.stop()
