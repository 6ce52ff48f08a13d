"""`keelfs demo` where it cannot mount. test_cli_life.py runs it with mounts."""

from __future__ import annotations

import os
from pathlib import Path

from keelfs.cli.commands.demo import unpack
from keelfs.fuseclient.kernel import mount
from tests.kit.real.zygote import zygote
from tests.system.cli import short_demo


def patch() -> None:
    """Make the FUSE device unavailable to the forked command."""
    short_demo.patch()
    vars(mount)["DEVICE"] = "/dev/no-fuse"


def test_demo_explains_why_it_cannot_mount_and_falls_back_to_the_python_api(home: Path) -> None:
    process = zygote().run(
        ["demo", "--dir", str(home / "demo")], os.environ, "", "", "tests.system.cli.test_demo_without_mounts"
    )
    output = process.stdout + process.stderr
    assert process.returncode == 0, output
    for advice in ("/dev/no-fuse does not exist", "modprobe fuse", "--cap-add SYS_ADMIN"):
        assert advice in output
    for result in (
        "3 of 3 voters",
        "Permission denied",
        "quota exceeded",
        "  hello from the mirror",
        "All files are unchanged.",
    ):
        assert result in output
    assert "keelfs mount" not in output


def test_demo_leaves_out_the_python_that_a_package_build_has_left(tmp_path: Path) -> None:
    """That Python is newer, so compiling its modules would fail."""
    (tree := tmp_path / "checkout/build/tree").mkdir(parents=True)
    (tree / "types.py").write_text("type Name = str\n")
    (tmp_path / "checkout/kept.py").touch()
    unpack(tmp_path / "checkout", tmp_path / "copy")
    assert os.listdir(tmp_path / "copy") == ["kept.py"]
