"""A stream that answers the server's notices as a mount does."""

from __future__ import annotations

from keelfs.protos import meta_pb2 as pb
from keelfs.protos import recalls
from tests.kit.servers.stream_peer import Peer


class MountPeer(Peer):
    """Acknowledges invalidations and returns recalled directories at once, unless it is `frozen`."""

    frozen = False
    holds_follow = False

    def frame(self, frame: pb.ServerFrame) -> None:
        super().frame(frame)
        recalled = [recalls.target_of(note.recall) for note in frame.notifications if note.HasField("recall")]
        self.owed = pb.ClientFrame(acknowledged=frame.notice, holds_follow=self.holds_follow and frame.notice > 0)
        self.owed.MergeFrom(recalls.reply(recalled))
        if (frame.notice or recalled) and not self.frozen:
            self.thaw()

    def thaw(self) -> None:
        """Answer the last frame, and all that follow."""
        self.frozen = False
        self._stream.write(self.owed.SerializeToString())

    @property
    def recalled(self) -> list[int]:
        return [recalls.target_of(note.recall) for note in self.notes if note.HasField("recall")]
