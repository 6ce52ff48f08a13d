"""Two plain users share a Hugging Face cache, as the users' guide shows. This downloads a model of 90 MB."""

import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.kit.examples.blocks import blocks_of
from tests.kit.examples.reader import follow
from tests.kit.real.cluster import Cluster
from tests.kit.real.pod_traits import Trait
from tests.kit.real.users import BOB, CAROL
from tests.system.ecosystem.container import PYTHON

GUIDE = "docs/guides/for-users.md"
_TIMEOUT_S = 300
[GROUP] = {*BOB.groups} & {*CAROL.groups}


def shell(user, home, script):
    """Run a script as `user`, whose umask would not let the group write."""
    (own := home / str(user.uid)).mkdir(exist_ok=True)
    shutil.chown(own, user.uid)
    network = {name: value for name, value in os.environ.items() if name.upper().startswith(("HF_HUB_", "SSL_CERT_", "HTTPS_"))}
    network["HF_HUB_ETAG_TIMEOUT"] = str(_TIMEOUT_S)  # the library crashes on the huge values that some proxies recommend
    path = f"{Path(PYTHON).parent}:{Path(sys.executable).parent}:/usr/bin:/bin"
    return subprocess.run(
        ["bash", "-c", script],
        env={**network, "PATH": path, "HOME": str(own), "LANG": "C.UTF-8", "HF_HUB_DISABLE_UPDATE_CHECK": "1"},
        cwd=own,
        user=user.uid,
        group=user.gid,
        extra_groups=user.groups,
        umask=0o022,
        stdout=subprocess.PIPE,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    ).stdout


@pytest.mark.needs("fuse", "other-users")
@pytest.mark.examples(page=GUIDE)
@pytest.mark.timeout(660)
def test_a_colleague_on_another_mount_uses_and_extends_the_cache(home):
    with Cluster(home) as cluster:
        cluster.start()
        mounts = [cluster.mount(name, traits=Trait.NONE) for name in ("one", "other")]
        # The project's directory, as in docs/guides/slurm.md.
        subprocess.run(["install", "-d", "-g", str(GROUP), "-m", "2770", mounts[0] / "speech"], check=True)
        subprocess.run(["setfacl", "-d", "-m", f"group:{GROUP}:rwx", mounts[0] / "speech"], check=True)
        for block, user, mount in zip(blocks_of(GUIDE, "huggingface"), (BOB, CAROL), mounts, strict=True):
            follow([block], partial(shell, user, home), {"/shared/projects": str(mount)})
        [weights] = mounts[1].glob("speech/**/model.safetensors")
        assert (weights.stat().st_uid, weights.with_name("tokenizer.json").stat().st_uid) == (BOB.uid, CAROL.uid)
