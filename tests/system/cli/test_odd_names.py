"""Every command that takes a path treats an odd name as it treats a plain one."""

import json
import os
import re
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import pytest
import typer
from hypothesis import Phase, example, given, seed, settings

from keelfs.admin.node.free_ports import free_ports
from keelfs.cli import metavars
from keelfs.cli.main import make_app
from keelfs.client.volume_url import VolumeUrl
from tests.kit.odd_names import ODDEST, odd_names
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.stores.object_servers import CREDENTIALS, Bucket, Processes, start_moto

#: Commands on a volume, in an order in which all succeed. @ is a directory, by its path or its URL, and ^ is the odd name.
ON_A_VOLUME = """
quota set @ --bytes 1GiB; quota get @; quota list @; quota check @; quota unset @
policy set @ remove unused=1w --yes; policy show @; policy list @; policy expiring @; policy run @; policy remove @ --yes
file summary @; file recall @; find @; usage @ --by directory; usage @ --by directory --csv
snapshot create @ v1; snapshot list @; snapshot hold @ v1; snapshot release @ v1; snapshot schedule @ --daily 1
snapshot schedule @ --off; file clone @/^ @/^2; snapshot diff @ v1; file remove @/^; trash list @; trash restore @ NAME
snapshot restore @ v1 NAME; snapshot delete @ v1; watch @ --history; volume junctions @
export @ BUCKET; import BUCKET @/^3; compact @; fsck @; gc @; status @; volume show @; volume set @ --trash-days 1
volume attach other @/^4; volume detach @/^4; volume dumps @; backup run @; backup list @; doctor @ --timeout 30s
grant add guest @; grant revoke guest @; volume claim @ --force
"""
#: Commands that need the path on a mount.
ON_A_MOUNT = "file info @/^; warmup @; client profile @ --path @; client bench @ --big 1MiB --files 1; token create @"
#: Commands on local files. @ is a directory on a local disk, in which `keelfs up` runs.
LOCAL = """
cluster certs make @/certs --nodes n1; cluster certs init @/ca; cluster certs node n2 --dir @/ca --host 127.0.0.1
cluster certs client ann --dir @/ca; cluster certs renew @/ca/ann.crt; cluster certs show @/ca
cluster certs add-ca @/ca; cluster certs reissue @/ca; cluster certs drop-ca @/ca; volume key create @/^
volume dump @/mnt @/dump; volume dump @/dump --show; doctor @/keel --bundle @/bundle --timeout 30s
token create @/mnt --out @/token; token show @/token; token revoke @/token @/mnt
mount -d --takeover URL @/second; client upgrade @/second; umount @/second; volume load @/dump COPY
umount @/mnt; down @/keel; fsck --data @/keel/n1; server -d --data @/single --listen ADDRESS; down @/single
"""


def lines_of(script):
    return [line.split() for line in re.split("[;\n]", script) if line.strip()]


def run_all(script, env, values):
    for words in lines_of(script):
        arguments = [re.sub("|".join(map(re.escape, values)), lambda match: values[match[0]], word) for word in words]
        done = keelfs(*arguments, env=env, check=False)
        text = done.stdout + done.stderr
        assert done.returncode == 0 or (words[0], done.returncode) == ("doctor", 3), f"{words}: {text}"
        assert "bug in KeelFS" not in text, f"{words}: {text}"
        # Into a pipe, `find` writes names as they are, like find(1).
        assert words[0] == "find" or not re.search("[\x1b\u202e]", text), f"{words}: {text!r}"


@pytest.fixture(scope="module")
def cluster(module_home):
    with Cluster(module_home, 3, env=CREDENTIALS) as running:
        running.start("--trash-days", "1")
        running.mount("mnt")
        running.keelfs("format", running.url_of("other"), "--store", f"file://{module_home}/other")
        yield running


@pytest.fixture(scope="module")
def s3_port(module_home):
    with Processes(module_home) as servers:
        yield start_moto(servers)


@pytest.mark.full
@pytest.mark.needs("fuse")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("form", ["path", "url"])
@seed(1)
@settings(max_examples=2, phases=[Phase.explicit, Phase.generate])
@example(name=ODDEST)
@given(name=odd_names)
def test_commands_on_a_volume_take_odd_names(cluster, s3_port, form, name):
    directory = Path(tempfile.mkdtemp(dir=cluster.mountpoint)) / f"{name}d"
    directory.mkdir()
    file = name.encode(errors="ignore").decode().replace("\n", "") + "f"  # a key must be UTF-8, and moto's has one line
    (directory / file).write_text("contents")
    place, spelled = str(directory), file
    if form == "url":
        subdir = bytes(directory.relative_to(cluster.mountpoint))
        place, spelled = str(replace(VolumeUrl.parse(cluster.url), subdir=subdir)), quote(file)
    with closing(Bucket(s3_port)) as bucket:
        script = ON_A_VOLUME + (ON_A_MOUNT if form == "path" else "")
        run_all(script, cluster.env, {"@": place, "^": spelled, "NAME": f"./{file}", "BUCKET": bucket.url})
    for line in cluster.keelfs("find", place, "--name", "*f2", "--json").stdout.splitlines():
        cluster.keelfs("file", "remove", json.loads(line)["path"])
    assert not (directory / f"{file}2").exists()
    assert (directory / file).read_text() == (directory / f"{file}3" / file).read_text() == "contents"


@pytest.mark.full
@pytest.mark.needs("fuse")
@pytest.mark.timeout(600)
@seed(1)
@settings(max_examples=2, phases=[Phase.explicit, Phase.generate])
@example(name=ODDEST)
@given(name=odd_names)
def test_commands_on_local_files_take_odd_names(module_home, name):
    name = name.encode(errors="ignore").decode()  # see the next test
    parent = Path(tempfile.mkdtemp(dir=module_home))
    (directory := parent / f"{name}d").mkdir()
    try:
        url = keelfs("up", "-d", "--nodes", 3, directory / "keel", directory / "mnt").stdout.strip()
        (directory / "second").mkdir()
        address = f"127.0.0.1:{free_ports(1, 3)[0]}"
        values = {"@": str(directory), "^": f"{name}f", "URL": url, "COPY": f"{url}2", "ADDRESS": address}
        run_all(LOCAL, os.environ, values)
    finally:
        for running in ("keel", "single"):
            keelfs("down", directory / running, check=False)
    assert list(parent.iterdir()) == [directory]
    assert list((directory / "keel/objects").iterdir())


@pytest.mark.full
@pytest.mark.parametrize("words", [("up", "-d"), ("server", "-d", "--data")])
def test_a_data_directory_whose_path_is_not_utf_8_is_refused(tmp_path, words):
    done = keelfs(*words, tmp_path / os.fsdecode(b"caf\xe9"), check=False)
    assert (done.returncode, "must be UTF-8" in done.stderr) == (2, True), done.stderr


def test_every_command_with_a_path_is_tried():
    pending, untried = [((), typer.main.get_command(make_app()))], set()
    tried = [" ".join(words) + " " for words in lines_of(";".join((ON_A_VOLUME, ON_A_MOUNT, LOCAL, "up")))]
    for words, command in pending:
        pending += [((*words, name), member) for name, member in getattr(command, "commands", {}).items()]
        takes_path = re.search("PATH|DIR|FILE|TARGET|MOUNTPOINT|SRC", " ".join(metavars.usage(command)))
        if takes_path and not any(line.startswith(" ".join((*words, ""))) for line in tried):
            untried.add(" ".join(words))
    # These need a running session or another process, and resolve their paths as `status` and `client profile` do.
    assert untried == {"client evict", "client dismiss", "client log"}
