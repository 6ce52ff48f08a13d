"""Which checkpoints a rule with keep=N removes, in the layouts of real jobs."""

from __future__ import annotations

from collections import Counter

import pytest

from keelfs.core import entry as e
from keelfs.core import reads
from keelfs.core.lifecycle import due, rules, series, units
from keelfs.core.lifecycle.series import KeepReason, Refusal
from tests.kit.core.aging_world import AgingWorld

KEEP = "remove name=ckpt-* keep=3"


class Job(AgingWorld):
    def save(self, *steps: object, shards: str = "ab") -> None:
        for step in steps:
            self.make(f"ckpt-{step}/", f"ckpt-{step}/sub/", *[f"ckpt-{step}/sub/{shard}" for shard in shards], size=9)

    def overwrite(self, step: int, shards: str = "ab") -> None:
        for shard in shards:
            self.inode_of(e.Fallocate(self.resolve(f"ckpt-{step}/sub/{shard}"), 0, 0, 10))

    def due_tomorrow(self, policy: str = KEEP) -> list[str]:
        self.wait(1)
        return list(self.due(policy))

    def also_kept(self, policy: str = KEEP) -> Counter[KeepReason]:
        kept = Counter[KeepReason]()
        list(due.due(self.txn, reads.getattr(self.txn, self.root), rules.parse(policy), self.cutoffs(), kept=kept))
        return kept

    def refusals(self, policy: str = KEEP) -> list[Refusal]:
        reasons, root = list[Refusal](), reads.getattr(self.txn, self.root)
        list(due.due(self.txn, root, rules.parse(policy), self.cutoffs(), on_refusal=lambda _, reason: reasons.append(reason)))
        return reasons


@pytest.fixture
def job() -> Job:
    return Job()


@pytest.mark.parametrize(("steps", "again", "removed"), [("12345", 2, "13"), ("1230", 1, "2")], ids=["rewound", "slots"])
def test_a_checkpoint_that_is_saved_again_is_the_newest(job: Job, steps: str, again: int, removed: str) -> None:
    job.save(*steps)
    job.overwrite(again)
    job.waited_ns += rules.UNIT_AGE_NS // 2
    assert not job.due(KEEP)
    assert job.also_kept().total() == len(removed)
    job.waited_ns += rules.UNIT_AGE_NS
    assert list(job.due(KEEP)) == [f"ckpt-{step}" for step in removed]


@pytest.mark.parametrize("policy", [KEEP, f"remove unmodified=1h; {KEEP}", "remove name=ckpt-[12] keep=0 unused=1h"])
def test_reading_a_shard_delays_the_expiry_of_its_checkpoint_only(job: Job, policy: str) -> None:
    job.save(*"12345")
    job.wait(1)
    job.do(e.NoteReads((), 0, (job.resolve("ckpt-2/sub/a"),)))
    assert list(job.due(policy)) == ["ckpt-1"]
    assert list(job.due("move=COLD name=ckpt-* keep=3")) == ["ckpt-1/sub/a", "ckpt-1/sub/b"]
    job.wait(1)
    assert job.due_tomorrow(policy) == ["ckpt-1", "ckpt-2"]


@pytest.mark.parametrize(("policy", "most"), [(KEEP, 25), (f"{KEEP} unmodified=1h", 3)])
def test_hourly_checkpoints_that_are_read_are_kept_as_documented(job: Job, policy: str, most: int) -> None:
    counts = [0]
    job.waited_ns += -job.now_ns % (24 * rules.UNIT_AGE_NS)  # midnight
    for hour in range(28):
        job.make(f"ckpt-{hour}")
        job.do(e.NoteReads((), 0, (job.resolve(f"ckpt-{hour}"),)))
        removed = [job.do(e.Unlink(*job.place(path), e.ROOT)) for path in job.due(policy)]
        counts.append(counts[-1] + 1 - len(removed))
        assert job.also_kept(policy) == Counter({KeepReason.READ: max(counts[-1] - 3, 0)})
        job.waited_ns += rules.UNIT_AGE_NS
    assert (max(counts), min(counts[25:])) == (most, 3)


def test_adding_files_to_old_checkpoints_does_not_expire_newer_checkpoints(job: Job) -> None:
    job.save(*"1234567")
    job.make(*[f"ckpt-{step}/results" for step in "123"])
    assert job.due_tomorrow() == ["ckpt-4"]


def test_incomplete_checkpoints_do_not_displace_complete_ones(job: Job) -> None:
    job.save(*"1234")
    job.save(*"5678", shards="a")
    assert job.due_tomorrow() == ["ckpt-1", "ckpt-5"]
    assert job.also_kept() == {KeepReason.IN_DOUBT: 3}


def test_the_last_finished_checkpoint_stays_while_the_next_is_written(job: Job) -> None:
    job.save(1, 2)
    job.wait(1)
    job.save(3)
    assert list(job.due("remove name=ckpt-* keep=1")) == ["ckpt-1"]


def test_a_policy_keeps_the_highest_numbered_checkpoint_even_if_it_was_written_first(job: Job) -> None:
    job.save(10, 6, 7, 8, 9)
    assert job.due_tomorrow() == ["ckpt-6"]


@pytest.mark.parametrize("other", ["5.tmp", "1.tmp", "5.orbax-checkpoint-tmp-17", "best", "best-1", "other-9", "9-seed2"])
def test_an_entry_of_another_series_does_not_count_as_a_checkpoint(job: Job, other: str) -> None:
    job.save(*"1234", other)
    assert (job.due_tomorrow(), job.refusals()) == (["ckpt-1"], [])


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("run/best", b"ckpt-1/"),
        ("run/best", b"/mnt/run/ckpt-1/f"),
        ("best", b"run/ckpt-1"),
        ("run/ckpt-5/base", b"../ckpt-1/f"),
    ],
)
def test_a_symlink_protects_its_target_checkpoint_from_expiry(job: Job, link: str, target: bytes) -> None:
    job.make("run/", *[f"run/ckpt-{step}/{name}" for step in "12345" for name in ("", "f")])
    job.inode_of(e.SymLink(*job.place(link), target, e.ROOT))
    assert job.due_tomorrow() == ["run/ckpt-2"]
    assert job.also_kept() == {KeepReason.LINKED: 1}
    assert job.also_kept(f"{KEEP} unused=9d") == {KeepReason.LINKED: 1, KeepReason.CHANGED: 1}


#: A name pattern and the paths of one checkpoint, in which # stands for its number.
LAYOUTS = {
    "Trainer": ("checkpoint-*", "checkpoint-#00/ checkpoint-#00/model.safetensors checkpoint-#00/trainer_state.json"),
    "Lightning": ("*.ckpt", "epoch=#-step=#00-val_loss=0.#.ckpt"),
    "Lightning within an epoch": ("epoch=*", "epoch=0-step=#00.ckpt"),
    "DeepSpeed": ("global_step*", "global_step#/ global_step#/mp_rank_00_model_states.pt"),
    "Megatron": ("iter_*", "iter_000#000/ iter_000#000/mp_rank_00/ iter_000#000/mp_rank_00/model_optim_rng.pt"),
    "Orbax": ("[0-9]*", "#/ #/_CHECKPOINT_METADATA #/default/ #/default/0.0"),
    "DCP": ("step-*", "step-#/ step-#/__0_0.distcp step-#/.metadata"),
    "digits in the pattern": ("gpt2-*", "gpt2-#.pt"),
    "times": ("ckpt-*", "ckpt-2026-12-30_1#-00-00"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_oldest_checkpoint_expires_whole_in_each_framework_layout(job: Job, layout: str) -> None:
    pattern, paths = LAYOUTS[layout]
    job.make(*[path.replace("#", step) for step in "1234" for path in paths.split()], "latest", "last.ckpt")
    policy, oldest = f"remove name={pattern} keep=3", paths.split()[0].replace("#", "1").rstrip("/")
    assert (job.due_tomorrow(policy), job.refusals(policy)) == ([oldest], [])


@pytest.mark.parametrize(
    ("paths", "reason"),
    [
        ("ckpt-#.data-00000-of-00001 ckpt-#.index", Refusal.SAME_STEP),
        ("ckpt-#/ ckpt-#/f ckpt-#.json", Refusal.SAME_STEP),
        ("ckpt-rank0-# ckpt-rank1-#", Refusal.SAME_STEP),
        ("ckpt-a-# ckpt-b-#", Refusal.SAME_STEP),
        ("ckpt-100-#", Refusal.SAME_STEP),
        ("ckpt-0000#-of-00005", Refusal.NO_SERIES),
    ],
)
def test_a_keep_rule_refuses_entries_that_may_be_parts_of_one_checkpoint(job: Job, paths: str, reason: Refusal) -> None:
    job.make(*[path.replace("#", step) for step in "12345" for path in paths.split()])
    assert (job.due_tomorrow(f"remove unused=1h; {KEEP}"), set(job.refusals())) == ([], {reason})


def test_two_jobs_in_one_directory_can_have_a_rule_each(job: Job) -> None:
    job.save(*[f"{name}-{step}" for name in "ab" for step in "123"])
    assert job.due_tomorrow("remove name=ckpt-a-* keep=2; remove name=ckpt-b-* keep=2") == ["ckpt-a-1", "ckpt-b-1"]


def test_oversized_checkpoints_and_series_are_not_removed(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    job.save(1, shards="abc")
    job.save(*"2345")
    monkeypatch.setattr(units, "ENTRIES_MAX", 4)
    assert (job.due_tomorrow(), job.refusals()) == (["ckpt-2"], [Refusal.TOO_LARGE])
    monkeypatch.setattr(series, "NAMES_MAX", 4)
    assert (job.due_tomorrow(), job.refusals()) == ([], [Refusal.TOO_MANY])
