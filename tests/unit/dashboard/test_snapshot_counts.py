"""The page of snapshots measures what they free as far as the command does."""

from types import SimpleNamespace

from keelfs.core import entry as e
from keelfs.core import reads
from keelfs.core.entry import ROOT
from keelfs.dashboard.snapshots import list_snapshots
from keelfs.metaserver.serving import snapshot_list
from keelfs.protos import meta_pb2 as pb
from tests.kit.core.core_world import World


def test_a_count_of_many_requests_is_complete(monkeypatch):
    world, files = World('{"trash_days": 0}'), []
    first = world.do(e.AllocateIds(e.SLICE_IDS, 100)).first
    for number in range(100):
        world.do(e.Create(world.root, b"%d" % number, 0o644, 0, True, ROOT))
        files.append(reads.lookup(world.txn, world.root, b"%d" % number).ino)
        world.do(e.CommitSlices(files[-1], (e.NewSlice(0, 0, first + number, 10, 0, 10, b""),), 0, False))
    world.do(e.CreateSnapshot(world.root, b"a", ROOT))
    for file in files:
        world.do(e.SetAttr(file, e.SetAttrValid.SIZE, 0, 0, 0, 0, 0, 0, 0, ROOT))

    def read_snapshots(volume, path, raw=b""):
        request, page = pb.Request.FromString(raw), pb.Response()
        if (kind := request.WhichOneof("op")) in ("list_snapshots", "measure_snapshot"):
            snapshot_list.ANSWERS[kind](world.txn, None, getattr(request, kind), page)
        return SimpleNamespace(ino=world.root, overdue="", response=page.SerializeToString())

    monkeypatch.setattr(snapshot_list, "WORK", 5)
    (snapshot,) = list_snapshots(SimpleNamespace(read_snapshots=read_snapshots), "test", b"").snapshots
    assert (snapshot.frees, snapshot.frees_more) == (1000, False)
