"""Which patterns of work earn a lease, with the product's own numbers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

from keelfs.base.processes import THREAD
from keelfs.client.lease import bulk_work, demand
from keelfs.client.lease.demand import Demand

TOP = 1
PROCESS = 1 << 23  # no real process has this ID


@pytest.fixture(autouse=True)
def _the_products_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_work, "BULK_FILES", 128)
    monkeypatch.setattr(bulk_work, "PAUSE_S", 0.2)
    monkeypatch.setattr(demand, "IN_A_ROW_S", 1.0)


class Mount:
    """Programs on one mount, in simulated time. `bulk` has the directories in which a create was bulk work."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.parents: dict[int, int] = {}
        self.demand = Demand(lambda: self.now_s, lambda ino: self.parents.get(ino, 0))
        self.bulk: set[int] = set()
        self._numbers = itertools.count(TOP + 1)

    def create(self, directory: int, *, is_directory: bool = False, answer_s: float = 0.002, upload_s: float = 0.02) -> int:
        work, ino = self.demand.bulk, next(self._numbers)
        work.note_request(directory)
        if work.covers(directory):
            self.bulk.add(directory)
        self.now_s += answer_s
        work.note_created(directory, ino, is_directory=is_directory)
        if not is_directory:
            self.now_s += upload_s
            work.note_changed(ino)
        return ino

    def mkdir(self, directory: int) -> int:
        return self.create(directory, is_directory=True)

    def existing(self, parent: int) -> int:
        self.parents[ino := next(self._numbers)] = parent
        return ino

    def fill(self, directory: int, files: int) -> int:
        for _ in range(files):
            self.create(directory)
        return directory

    def remove(self, directory: int, *, is_rmdir: bool = False) -> bool:
        """Return whether the removal asks for a lease."""
        entries = self.demand.count(directory, saves_lease=is_rmdir, is_removal=True, loses_subdirectory=is_rmdir)
        self.now_s += 0.3  # the servers are far away
        self.demand.note_removal(directory)
        return bool(entries)


@pytest.fixture
def mount() -> Mount:
    return Mount()


def test_bulk_work_begins_after_128_files(mount: Mount) -> None:
    mount.fill(TOP, 128)
    assert not mount.bulk
    mount.fill(TOP, 1)
    assert mount.bulk == {TOP}


@pytest.mark.parametrize(("answer_s", "upload_s"), [(3.0, 0.02), (0.05, 0.8)])
def test_slow_servers_and_stores_are_no_pause(mount: Mount, answer_s: float, upload_s: float) -> None:
    for _ in range(129):
        mount.create(TOP, answer_s=answer_s, upload_s=upload_s)
    assert mount.bulk == {TOP}


def test_a_job_that_saves_a_few_files_at_each_step_never_does_bulk_work(mount: Mount) -> None:
    for _ in range(200):
        step = mount.mkdir(TOP)
        for _ in range(8):
            mount.fill(mount.mkdir(step), 3)
        mount.now_s += 0.25
    assert not mount.bulk


def test_appends_to_a_log_do_not_bridge_pauses(mount: Mount) -> None:
    log = mount.create(TOP)
    for _ in range(300):
        for _ in range(5):
            mount.now_s += 0.1
            mount.demand.bulk.note_changed(log)
        mount.create(TOP)
    assert not mount.bulk


def test_an_archive_with_small_directories_is_bulk_work(mount: Mount) -> None:
    package = mount.mkdir(TOP)
    directories = [mount.fill(mount.mkdir(package), 9) for _ in range(30)]
    assert mount.bulk == {package, *directories[12:]}


def test_directories_that_were_made_ahead_as_by_rsync_are_part_of_the_bulk_work(mount: Mount) -> None:
    copy = mount.mkdir(TOP)
    directories = [mount.mkdir(copy) for _ in range(50)]
    for directory in directories:
        mount.fill(directory, 13)
    assert mount.bulk == {*directories[6:]}


def test_bulk_work_in_the_next_directory_does_not_count(mount: Mount) -> None:
    run = mount.mkdir(TOP)
    checkpoints, data = mount.mkdir(run), mount.mkdir(run)
    for step in range(200):
        mount.fill(data, 40)
        mount.fill(mount.mkdir(checkpoints), 3)
        mount.fill(mount.mkdir(run) if step % 2 else run, 1)
    assert mount.bulk == {data}


def test_an_older_directory_in_the_tree_is_not_part_of_the_bulk_work(mount: Mount) -> None:
    checkpoints = mount.mkdir(TOP)
    mount.now_s += 2
    mount.fill(TOP, 200)
    mount.fill(checkpoints, 3)
    assert mount.bulk == {TOP}


@pytest.mark.parametrize(("pause_s", "resumes"), [(0.5, True), (2, False)])
def test_after_a_hiccup_bulk_work_regains_its_whole_tree(mount: Mount, pause_s: float, resumes: bool) -> None:
    subdirectory = mount.mkdir(mount.fill(TOP, 200))
    mount.now_s += pause_s
    for _ in range(128):
        mount.create(subdirectory, upload_s=0)
    mount.bulk.clear()
    mount.mkdir(TOP)
    assert bool(mount.bulk) == resumes


@pytest.mark.parametrize("is_parent", [False, True])
@pytest.mark.parametrize(("files", "pause_s", "is_bulk"), [(128, 0.1, True), (128, 0.25, False), (127, 0.1, False)])
def test_the_write_back_for_a_recall_does_not_interrupt_bulk_work(
    mount: Mount, is_parent: bool, files: int, pause_s: float, is_bulk: bool
) -> None:
    directory = mount.fill(mount.mkdir(TOP), files)
    recalled_s = mount.now_s
    mount.now_s += 0.9
    mount.demand.bulk.note_written_back(TOP if is_parent else directory, recalled_s)
    mount.now_s += pause_s
    mount.fill(directory, 2)
    assert bool(mount.bulk) == is_bulk


@pytest.fixture
def one_process(mount: Mount) -> Iterator[Mount]:
    token = THREAD.set(PROCESS)
    yield mount
    THREAD.reset(token)


def test_one_process_does_bulk_work_in_existing_directories(one_process: Mount) -> None:
    packages = [one_process.existing(TOP) for _ in range(3)]
    directories = [one_process.fill(one_process.existing(package), 16) for package in packages for _ in range(10)]
    # The first package has earned a tree by the time of the 128th file. Each further one does so with its fourth directory.
    assert one_process.bulk == {*directories[8:10], *directories[13:20], *directories[23:]}


@pytest.mark.parametrize(("caches", "is_bulk"), [(2, False), (3, False), (4, True)])
@pytest.mark.parametrize("files_in_a_row", [1, 100])
def test_a_process_that_fills_a_few_directories_does_no_bulk_work_beside_them(
    one_process: Mount, caches: int, is_bulk: bool, files_in_a_row: int
) -> None:
    """Regression: two caches made their common parent the tree, so the trainer's checkpoints were written back."""
    directories = [one_process.existing(TOP) for _ in range(caches)]
    for _ in range(5):
        for directory in directories * (100 // files_in_a_row):
            one_process.fill(directory, files_in_a_row)
        checkpoint = one_process.fill(one_process.existing(TOP), 7)
    assert one_process.bulk.issuperset(directories)
    assert (checkpoint in one_process.bulk) == is_bulk


@pytest.mark.parametrize(("files", "pause_s", "is_bulk"), [(128, 0.1, True), (128, 0.25, False), (127, 0.1, False)])
def test_the_write_back_for_a_recall_does_not_interrupt_a_process(
    one_process: Mount, files: int, pause_s: float, is_bulk: bool
) -> None:
    """Regression: after a slow write-back for `du` on another mount, rsync had to earn its tree again."""
    for _ in range(files):
        directory = one_process.fill(one_process.existing(TOP), 1)
    recalled_s = one_process.now_s
    one_process.now_s += 0.9
    one_process.demand.bulk.note_written_back(directory, recalled_s)
    one_process.now_s += pause_s
    one_process.fill(one_process.existing(TOP), 2)
    assert bool(one_process.bulk) == is_bulk


def test_processes_do_not_add_up_in_existing_directories(one_process: Mount) -> None:
    for rank in range(64):
        THREAD.set(PROCESS + rank)
        one_process.fill(one_process.existing(TOP), 8)
    assert not one_process.bulk


def test_a_checkpoint_is_not_part_of_the_bulk_work_of_another_thread(one_process: Mount) -> None:
    checkpoints, data = one_process.existing(TOP), one_process.existing(TOP)
    for _ in range(200):
        one_process.fill(checkpoints, 8)
        one_process.fill(one_process.existing(data), 40)
    assert len(one_process.bulk) > 190
    assert checkpoints not in one_process.bulk


@pytest.fixture
def threads(one_process: Mount, monkeypatch: pytest.MonkeyPatch) -> Mount:
    """All threads belong to one process."""
    monkeypatch.setattr(bulk_work.BulkWork, "_caller", lambda self: PROCESS)
    return one_process


@pytest.mark.parametrize("pool", [1, 8, 32])
def test_a_checkpoint_inside_the_tree_that_other_threads_copy_is_not_bulk_work(threads: Mount, pool: int) -> None:
    checkpoints, workers = threads.existing(TOP), itertools.cycle(range(pool))
    copied = [threads.existing(TOP) for _ in range(1000)]
    for number, directory in enumerate(copied, 1):
        for worker in itertools.islice(workers, 10):
            THREAD.set(PROCESS + 1 + worker)
            threads.create(directory)
        if not number % 100:
            THREAD.set(PROCESS)
            threads.fill(checkpoints, 4)
    assert checkpoints not in threads.bulk
    assert threads.bulk >= {*copied[26:]}


def test_a_thread_s_earlier_bulk_work_does_not_count_after_a_pause(threads: Mount) -> None:
    checkpoints = threads.existing(TOP)
    for thread in (PROCESS, PROCESS + 1):
        THREAD.set(thread)
        threads.now_s += 2
        for _ in range(20):
            threads.fill(threads.existing(TOP), 10)
    THREAD.set(PROCESS)
    assert threads.fill(checkpoints, 4) not in threads.bulk


@pytest.mark.parametrize(("pause_s", "files"), [(0.3, 32), (2, 128)])
def test_a_process_earns_its_tree_again_after_a_pause(one_process: Mount, pause_s: float, files: int) -> None:
    for _ in range(20):
        one_process.fill(one_process.existing(TOP), 10)
    one_process.now_s += pause_s
    directories = [one_process.fill(one_process.existing(TOP), 1) for _ in range(200)]
    assert one_process.bulk.intersection(directories) == {*directories[files:]}


def test_a_job_that_began_with_bulk_work_does_none_at_its_steps(one_process: Mount) -> None:
    for _ in range(20):
        one_process.fill(one_process.existing(TOP), 10)
    one_process.bulk.clear()
    for _ in range(200):
        one_process.now_s += 0.25
        one_process.fill(one_process.existing(TOP), 8)
    assert not one_process.bulk


def test_only_removals_in_a_row_earn_a_lease(mount: Mount) -> None:
    for _ in range(20):
        assert not mount.remove(TOP)
        mount.now_s += 0.25
    assert [mount.remove(TOP) for _ in range(4)] == [False, False, False, True]


def test_removing_the_previous_checkpoint_does_not_claim_the_directory_of_all_checkpoints(mount: Mount) -> None:
    assert any(mount.remove(2) for _ in range(10))
    mount.demand.removed(2)
    assert not mount.remove(TOP, is_rmdir=True)
    assert not mount.remove(TOP)  # its marker
    assert not any(mount.demand.count(TOP, saves_lease=True, is_removal=False) for _ in range(10))
