"""Clusters whose programs run chosen releases."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jepsen.programs import Program
from tests.kit.needs import require
from tests.kit.real.cluster import Cluster
from tests.kit.real.releases import ROOT, running
from tests.kit.waiting import wait_for


class Site(Cluster):
    """A cluster whose servers, mounts and commands run the release that `install` has chosen."""

    def install(self, release: Path, *names: str) -> None:
        """Choose the release for the next start of the named nodes. Without names, do so for all programs."""
        if not names:
            self.release = release
        for name in names or self.nodes:
            self.nodes[name] = Program(self.nodes[name].arguments, self.nodes[name].log, env=running(release))

    def run(self, *arguments: object, release: Path | None = None, check: bool = True) -> subprocess.CompletedProcess[str]:
        if (release := release or self.release) == ROOT:
            return self.keelfs(*arguments, check=check)
        words = [sys.executable, "-m", "keelfs", *map(str, arguments)]
        process = subprocess.run(words, env=self.env | running(release), capture_output=True, text=True, check=False)
        assert not (check and process.returncode), f"{arguments}: {process.stdout}{process.stderr}"
        return process

    def answer(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--json", check=False).stdout or "{}")

    def refusal(self, *arguments: object, release: Path | None = None) -> str:
        process = self.run(*arguments, release=release, check=False)
        assert process.returncode, f"{arguments} was not refused: {process.stdout}"
        return " ".join((process.stdout + process.stderr).split())

    def create(self, release: Path) -> None:
        """Found the cluster, and create its volume."""
        self.install(release)
        self.create_nodes()
        self.run("format", self.url, "--store", self.store)

    def create_nodes(self) -> None:
        """Found the cluster, and start its nodes. The first one's directory may have a single server's data."""
        if self.founded:
            self.run("cluster", "certs", "init", self.plan.certs)
            self.run("cluster", "certs", "client", "admin", "--dir", self.plan.certs)
            self.remember_certificates()
        for number, node in enumerate(self.plan.nodes):
            if self.founded:
                verb = ("add", self.plan.nodes[0].listen) if number else ("init",)
                self.run("cluster", *verb, *self._node_options(node.name, self.data(node.name), node.listen))
            self.nodes[node.name].start()
            if number:
                self.run("cluster", "promote", node.name, self.plan.nodes[0].listen)

    def _node_options(self, name: str, data: Path, listen: str) -> tuple[object, ...]:
        if self.founded:
            self.run("cluster", "certs", "node", name, "--dir", self.plan.certs, "--host", "127.0.0.1")
        return "--data", data, "--name", name, "--listen", listen, *(("--certs", self.plan.certs) if self.founded else ())

    def create_mirror(self) -> Site:
        (self.home / "west").mkdir()
        mirror = Site(self.home / "west", env=self.env)
        options = self._node_options("m1", mirror.data(), mirror.address)
        self.run("mirror", "create", "--source", self.address, "--store", mirror.store, *options)
        if self.founded:
            self.run("grant", "add", "node:m1", self.address, "--role", "mirror")
        mirror.install(self.release)
        return mirror

    def attach(self, name: str, volume: str = "test", *options: object, release: Path | None = None) -> Path:
        require("fuse")
        (path := self.home / name).mkdir(exist_ok=True)
        words = ["mount", self.url_of(volume), path, "--cache-size", 0, *options]
        mount = Program(words, self.home / f"{name}.log", env=self.env | running(release or self.release))
        mount.start()
        self.mounts[name] = mount
        return path

    @contextlib.contextmanager
    def mounted(self, volume: str = "test", *options: object) -> Iterator[Path]:
        yield self.attach("mnt", volume, *options)
        self.run("umount", self.home / "mnt")
        assert self.mounts.pop("mnt").wait() == 0

    def await_health(self) -> None:
        wait_for(lambda: not self.run("status", "--check", self.address, check=False).returncode, "health", 90, every_s=0.5)


def await_mirror(source: Site, mirror: Site) -> None:
    """Wait until the mirror has all records of its source, and their data."""
    source.run("backup", "run", source.address)  # this leaves nothing to do in the background
    index = mirror.answer("mirror", "status", mirror.address)["source_index"]

    def has_all() -> bool:
        status = mirror.answer("mirror", "status", mirror.address)
        assert not status["halted"], status
        return not status["trouble"] and status["index"] >= max(index, status["source_index"]) and not status["data_lag_ms"]

    wait_for(has_all, "the mirror", every_s=0.2)
