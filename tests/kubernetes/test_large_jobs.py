"""The guide for Indexed Jobs works verbatim, and its import survives killed pods."""

from __future__ import annotations

import secrets
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from keelfs import __version__
from tests.kit.examples.blocks import blocks_of
from tests.kit.examples.reader import follow, with_names
from tests.kubernetes.guide_shell import LARGE_JOBS, PLACEHOLDERS, in_shell
from tests.kubernetes.harness import containers
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.harness.release import Release

#: Describes a tree, except for the times of directories, which depend on when the import ran.
DESCRIBE = r"cd /data/{}; (find . -printf '%p %y %m %U %G %n\n'; find . -type f -printf '%p %T@ ' -exec md5sum {{}} \;) | sort"


@pytest.mark.full
@pytest.mark.examples(page=LARGE_JOBS)
def test_the_large_jobs_guide_works_and_an_import_survives_killed_parts(release: Release) -> None:
    cluster, lake = release.cluster, f"keelfs/lake-{secrets.token_hex(3)}"
    team = cluster.namespace("datasets")
    placeholders = PLACEHOLDERS | {"my-lake": lake, f"registry.example.org/keelfs:{__version__}": containers.KEELFS}
    placeholders["cache_group=datasets"] = "cache_group=datasets, group_timeout=20s"  # for a busy machine

    def shell(script: str) -> str:
        return team.kubectl("exec", "daemonset/cache", "--", "sh", "-ec", script).stdout

    *steps, clean_up = blocks_of(LARGE_JOBS, "kubernetes")
    follow(steps, partial(in_shell, cluster.site, ""), placeholders)
    assert {pod["spec"]["nodeName"] for pod in team.list("pod", "job-name")} == cluster.nodes.keys()
    names, function = "".join(f"{step.command}\n" for step in steps[1].steps), steps[3].steps[0].command + "\n"

    def run(script: str) -> None:
        cluster.site.run("bash", "-e", "-o", "pipefail", "-c", with_names(names + script, placeholders), limit_s=900)

    team.patch("secret", "bucket", {"stringData": {"KEELFS_UPLOAD_LIMIT": "10KiB"}})  # small files pass, and shards wait
    with ThreadPoolExecutor() as pool:
        job = pool.submit(run, function + 'in_parts killed import "$bucket" $claim/killed')
        eventually(lambda: job.done() or shell("ls /data/killed/labels 2>/dev/null || true"), "the first files")
        team.patch("secret", "bucket", {"data": {"KEELFS_UPLOAD_LIMIT": None}})

        def kill_slow_parts() -> bool:
            """Kill each pod that has the upload limit, and return whether the Job is done.

            This is repeated, because a pod may start late and still get the old Secret.
            """
            for pod in team.list("pod", "job-name=killed", "status.phase=Running"):
                name = pod["metadata"]["name"]
                if team.exec(name, "printenv", "KEELFS_UPLOAD_LIMIT", check=False).stdout:
                    task = pod["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
                    kill = ("ctr", "-n", "k8s.io", "tasks", "kill", "--all", "-s", "KILL", task)
                    cluster.nodes[pod["spec"]["nodeName"]].run(*kill, check=False)
            return job.done()

        eventually(kill_slow_parts, "the end of the Job", 400)
        job.result()
    terminations = [pod["status"]["containerStatuses"][0]["state"]["terminated"] for pod in team.list("pod", "job-name=killed")]
    assert {termination["exitCode"] for termination in terminations} == {0, 137}

    run(function.replace("parts=3", "parts=1") + 'in_parts whole import "$bucket" $claim/whole')
    whole = shell(DESCRIBE.format("whole"))
    assert len(whole.splitlines()) == 203
    assert shell(DESCRIBE.format("killed")) == shell(DESCRIBE.format("copy")) == whole
    variables = with_names(f"{{ {names}}} >/dev/null", placeholders)  # kubectl prints something else the second time
    follow([clean_up], partial(in_shell, cluster.site, variables), placeholders)
