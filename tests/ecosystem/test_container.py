"""Programs that use URLs in a container, beside a mount. These need no large library; test_libraries.py has the others."""

from __future__ import annotations

from tests.ecosystem.container import UID

_PROBE = """
import os, sys, fsspec
status = dict(line.split(":") for line in open("/proc/self/status"))
print(os.getuid(), os.getpid(), int(status["CapEff"], 16), os.path.exists("/dev/fuse"), os.path.exists(sys.argv[2]))
fs, top = fsspec.url_to_fs(sys.argv[1])
fs.pipe(f"{top}/new/probe", b"x")
for call, path in (fs.cat_file, "../secret"), (fs.isfile, "../secret"), (fs.glob, "../*"), (fs.touch, "../new"):
    try:
        call(f"{top}/{path}")
    except PermissionError as error:
        print("no grant" in str(error))
"""


def test_pyarrow_and_safetensors_agree_with_a_mount(team):
    team.exchange("pyarrow", "safetensors")


def test_the_guide_works(team):
    team.follow_guide("run")
    assert not [name for name in team.cluster.nodes if "access denied" in team.cluster.log(name)], "a false alarm in the audit"


def test_an_ordinary_user_without_fuse_reaches_only_the_directory_of_the_grant(team):
    (team.mounted.parent / "secret").write_text("of another team")
    said = team.in_container("-c", _PROBE, team.url, team.mounted)
    assert said.splitlines() == [f"{UID} 1 0 False False", *["True"] * 4]
    assert (team.mounted / "new/probe").stat().st_uid == UID
