"""The FUSE codec matches golden frames, and raises nothing but ProtocolError for arbitrary bytes."""

from __future__ import annotations

import errno
import os
import struct

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from keelfs.client.attr import Attr
from keelfs.client.operations import KNOWN_FL, DirItem, Opened, StatFs
from keelfs.fuseclient.kernel import codec, file_attributes, protocol, replies
from keelfs.fuseclient.kernel.codec import ProtocolError
from keelfs.fuseclient.kernel.protocol import InitFlag, Opcode
from keelfs.protos.attr_layout import ATTR

DECODERS = codec.decoders(InitFlag.SETXATTR_EXT)
REPLIES = replies.Replies(entry_ttl_s=1.5, attr_ttl_s=2, negative_ttl_s=0.25)


def attr(ino: int, mode: int = 0o100644) -> Attr:
    return Attr(ATTR.pack(ino, 5, 8, 1, 2, 3, 4, 5, 6, mode, 1, 1000, 1001, 0, 4096, 0, 0, 1, 9, 9, 0, 0))


def decode(opcode: Opcode, body: bytes, decoders: dict[Opcode, codec.Decoder] = DECODERS) -> object:
    frame = protocol.IN_HEADER.pack(40 + len(body), opcode, 7, 1, 1000, 100, 4242, 0) + body
    # what an earlier request left in the buffer must never be read
    buffer = memoryview(bytearray(frame + b"\xee" * 64))
    return decoders[opcode](buffer, len(frame))


#: opcode, body as the kernel writes it (hex), the request
REQUESTS = [
    (Opcode.LOOKUP, "66696c6500", codec.Named(b"file")),
    (Opcode.UNLINK, "ff0a2000", codec.Named(b"\xff\n ")),
    (Opcode.FORGET, "0300000000000000", codec.Forget(3)),
    (Opcode.GETATTR, "0100000000000000 0900000000000000", codec.GetAttr(1, 9)),
    (
        Opcode.SETATTR,
        "6908000000000000 0500000000000000 0010000000000000 0700000000000000"
        "0100000000000000 ffffffffffffffff 0000000000000000"
        "02000000 03000000 00000000 ed010000 00000000 e8030000 e9030000 00000000",
        codec.SetAttr(0x869, 5, 4096, 7, 1, 2**64 - 1, 0, 2, 3, 0, 0o755, 1000, 1001),
    ),
    (Opcode.READLINK, "", codec.Empty()),
    (Opcode.SYMLINK, "6c00 2e2e2f7400", codec.Symlink(b"l", b"../t")),
    (Opcode.MKNOD, "b6210000 01030000 12000000 00000000 6e756c6c00", codec.Mknod(0o20666, 0x301, 0o22, b"null")),
    (Opcode.MKDIR, "ff010000 12000000 6400", codec.Mkdir(0o777, 0o22, b"d")),
    (Opcode.RENAME, "0500000000000000 6100 6200", codec.Rename(5, 0, b"a", b"b")),
    (Opcode.RENAME2, "0500000000000000 0200000000000000 6100 6200", codec.Rename(5, 2, b"a", b"b")),
    (Opcode.LINK, "0900000000000000 6c00", codec.Link(9, b"l")),
    (Opcode.OPEN, "02800000 01000000", codec.Open(0o100002, 1)),
    (Opcode.CREATE, "c1800000 a4810000 12000000 00000000 6300", codec.Create(0o100301, 0o100644, 0o22, 0, b"c")),
    (
        Opcode.READ,
        "0300000000000000 0000100000000000 00000200 02000000 0400000000000000 00800000 00000000",
        codec.Read(3, 1 << 20, 131072, 2, 4, 0o100000),
    ),
    (Opcode.RELEASE, "0300000000000000 01000000 02000000 0400000000000000", codec.Release(3, 1, 2, 4)),
    (Opcode.FSYNC, "0300000000000000 01000000 00000000", codec.Fsync(3, 1)),
    (Opcode.SETXATTR, "02000000 01000000 00000000 00000000 757365722e6100 7600", codec.SetXattr(1, 0, b"user.a", b"v\0")),
    (Opcode.GETXATTR, "00040000 00000000 757365722e6100", codec.GetXattr(1024, b"user.a")),
    (Opcode.LISTXATTR, "00040000 00000000", codec.ListXattr(1024)),
    (Opcode.FLUSH, "0300000000000000 0000000000000000 0400000000000000", codec.Flush(3, 4)),
    (Opcode.ACCESS, "04000000 00000000", codec.Access(4)),
    (Opcode.INTERRUPT, "0600000000000000", codec.Interrupt(6)),
    (
        Opcode.FALLOCATE,
        "0300000000000000 0010000000000000 0020000000000000 03000000 00000000",
        codec.Fallocate(3, 4096, 8192, 3),
    ),
    (
        Opcode.COPY_FILE_RANGE_64,
        "0100000000000000 0200000000000000 0300000000000000 0400000000000000 0500000000000000 0600000000000000" + "00" * 8,
        codec.CopyFileRange(1, 2, 3, 4, 5, 6),
    ),
    (Opcode.LSEEK, "0300000000000000 0010000000000000 04000000 00000000", codec.Lseek(3, 4096, 4)),
    (
        Opcode.IOCTL,
        "0300000000000000 00000000 02660840 0000000000000000 04000000 00000000 30000000",
        codec.Ioctl(3, 0, 0x40086602, 0, 4, 0, b"0\0\0\0"),
    ),
    (
        Opcode.STATX,
        "01000000 00000000 0300000000000000 00600000 ff0f0000",
        codec.Statx(1, 3, 0x6000, 0xFFF),
    ),
    (
        Opcode.INIT,
        "07000000 2d000000 00000200 00000040 80000000" + "00000000" * 11,
        codec.Init(7, 45, 131072, 0x80_4000_0000),
    ),
    (Opcode.INIT, "07000000 1f000000 00000200 ffffff3f", codec.Init(7, 31, 131072, 0x3FFFFFFF)),
]


@pytest.mark.full
@pytest.mark.parametrize(("opcode", "body", "request_"), REQUESTS, ids=[f"{row[0].name}-{i}" for i, row in enumerate(REQUESTS)])
def test_golden_requests_are_decoded(opcode: Opcode, body: str, request_: tuple[object, ...]) -> None:
    decoded = decode(opcode, bytes.fromhex(body))
    assert decoded == request_
    assert type(decoded) is type(request_)


#: READLINK has no body, and the end of INIT's is optional
BOUNDED = [row for row in REQUESTS if row[0] not in (Opcode.READLINK, Opcode.INIT)]


@pytest.mark.parametrize(("opcode", "body"), [row[:2] for row in BOUNDED], ids=[row[0].name for row in BOUNDED])
def test_a_request_that_is_one_byte_short_is_refused(opcode: Opcode, body: str) -> None:
    whole = bytes.fromhex(body)
    with pytest.raises(ProtocolError):
        decode(opcode, whole[:-1])


def test_a_write_request_is_decoded_with_a_view_of_its_data() -> None:
    body = bytes.fromhex("0300000000000000 0010000000000000 05000000 04000000 0000000000000000 01800000 00000000") + b"hello"
    decoded = decode(Opcode.WRITE, body)
    assert isinstance(decoded, codec.Write)
    assert decoded[:6] == (3, 4096, 5, 4, 0, 0o100001)
    assert bytes(decoded.data) == b"hello"
    with pytest.raises(ProtocolError):
        decode(Opcode.WRITE, body + b"!")


def test_setxattr_uses_the_short_form_unless_setxattr_ext_was_negotiated() -> None:
    body = bytes.fromhex("01000000 02000000 6100 76")
    assert decode(Opcode.SETXATTR, body, codec.decoders(0)) == codec.SetXattr(2, 0, b"a", b"v")


@pytest.mark.parametrize("name", [b"", b"no nul", b"two\0nuls\0", b"\0\0"])
def test_a_name_must_contain_exactly_one_nul_at_its_end(name: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode(Opcode.LOOKUP, name)


def test_request_extensions_are_excluded_from_the_body() -> None:
    assert codec.body_end(104, 2) == 88
    with pytest.raises(ProtocolError):
        codec.body_end(48, 2)


def test_batch_forget_checks_its_count_against_the_frame_length() -> None:
    body = struct.pack("<II", 2, 0) + struct.pack("<QQQQ", 10, 1, 11, 3)
    frame = memoryview(bytes(40) + body + b"\xee" * 32)
    assert codec.batch_forget(frame, 40 + len(body)) == [(10, 1), (11, 3)]
    with pytest.raises(ProtocolError):
        codec.batch_forget(frame, 40 + len(body) - 1)
    with pytest.raises(ProtocolError):
        codec.batch_forget(memoryview(bytes(40) + struct.pack("<II", 2**32 - 1, 0)), 48)


@given(st.sampled_from(sorted(DECODERS)), st.binary(max_size=200), st.booleans())
@example(Opcode.RENAME2, b"", True)
def test_arbitrary_request_bytes_raise_only_protocol_error(opcode: Opcode, body: bytes, ext: bool) -> None:
    decoders = codec.decoders(InitFlag.SETXATTR_EXT if ext else 0)
    try:
        decoded = decode(opcode, body, decoders)
    except ProtocolError:
        return
    assert isinstance(decoded, tuple)


@given(st.binary(max_size=300))
def test_arbitrary_batch_forget_bytes_raise_only_protocol_error(body: bytes) -> None:
    try:
        pairs = codec.batch_forget(memoryview(bytes(40) + body), 40 + len(body))
    except ProtocolError:
        return
    assert all(len(pair) == 2 for pair in pairs)


# --- replies

ATTR_HEX = attr(10).raw[:88].hex()


def assert_hex(reply: bytes, expected: str) -> None:
    assert reply.hex() == expected.replace(" ", "")


def test_error_and_empty_replies_match_their_golden_frames() -> None:
    assert_hex(replies.error(7, errno.ENOENT), "10000000 feffffff 0700000000000000")
    assert_hex(replies.done(2**63 | 1), "10000000 00000000 0100000000000080")


@pytest.mark.parametrize("code", [0, -2, 512, 99999])
def test_an_unknown_error_number_becomes_eio(code: int) -> None:
    assert_hex(replies.error(7, code), "10000000 fbffffff 0700000000000000")


def test_an_entry_reply_matches_its_golden_frame() -> None:
    ttl = "0000000000000000 0100000000000000 0200000000000000 0065cd1d 00000000"
    assert_hex(REPLIES.entry(7, 10, attr(10)), f"90000000 00000000 0700000000000000 0a00000000000000 {ttl} {ATTR_HEX}")


def test_a_negative_lookup_is_an_entry_with_node_id_zero() -> None:
    ttl = "0000000000000000 0000000000000000 0000000000000000 80b2e60e 00000000"
    assert_hex(REPLIES.absent(7), f"90000000 00000000 0700000000000000 0000000000000000 {ttl} {'00' * 88}")
    uncached = replies.Replies(entry_ttl_s=1, attr_ttl_s=1, negative_ttl_s=0)
    assert uncached.absent(7) == replies.error(7, errno.ENOENT)


def test_an_attr_reply_matches_its_golden_frame() -> None:
    assert_hex(REPLIES.attr(7, attr(10)), f"78000000 00000000 0700000000000000 0200000000000000 00000000 00000000 {ATTR_HEX}")


@pytest.mark.parametrize("mode", [0o104755, 0o102755, 0o106777])
def test_attributes_of_setuid_and_setgid_files_have_a_ttl_of_zero(mode: int) -> None:
    """The kernel grants a program its privileges according to the cached mode, which must therefore not be stale."""
    encoder = replies.Replies(entry_ttl_s=1, attr_ttl_s=2, negative_ttl_s=0)
    program = attr(10, mode)
    assert encoder.attr(7, program)[16:28] == bytes(12)
    assert encoder.statx(7, program)[16:28] == bytes(12)
    listing = encoder.directory_plus([DirItem(b"program", 10, 8, 3, program)], 4096).body
    for entry in (encoder.entry(7, 10, program)[16:], encoder.created(7, 10, program, Opened(1))[16:], listing):
        _, _, entry_s, attr_s, entry_nsec, attr_nsec = protocol.ENTRY_OUT_HEAD.unpack_from(entry)
        assert (entry_s, attr_s, entry_nsec, attr_nsec) == (1, 0, 0, 0)
    assert encoder.set_id == {10}


def test_statx_reports_the_inode_flags_that_it_has_bits_for() -> None:
    reply = REPLIES.statx(7, Attr(ATTR.pack(*attr(10).fields._replace(inode_flags=KNOWN_FL))))
    assert [struct.unpack_from("<Q", reply, 48 + at)[0] for at in (8, 56)] == [0x70, 0x70]


def test_statx_reports_the_birth_time_with_the_other_attributes() -> None:
    born = attr(10).fields._replace(btime_ns=-1, rdev=0x12345678 & 0xFFF0FFFF | 0x300)
    reply = REPLIES.statx(7, Attr(ATTR.pack(*born)))
    assert len(reply) == 16 + 32 + 256
    assert_hex(reply[:48], "30010000 00000000 0700000000000000 0200000000000000 00000000" + "00" * 20)
    mask, blksize = struct.unpack_from("<II", reply, 48)
    assert (mask, blksize) == (0xFFF, 4096)
    assert struct.unpack_from("<IIIH", reply, 64) == (1, 1000, 1001, 0o100644)
    assert struct.unpack_from("<QQQ", reply, 80) == (10, 5, 8)
    times = [struct.unpack_from("<qI", reply, 48 + 64 + 16 * n) for n in range(4)]
    assert times == [(1, 4), (-1, 999_999_999), (3, 6), (2, 5)]
    major, minor = struct.unpack_from("<II", reply, 48 + 128)
    assert (major, minor) == (os.major(born.rdev), os.minor(born.rdev))


@pytest.mark.parametrize(
    ("cmd", "out_size", "flags", "answer"),
    [
        (0x80086601, 4, 0x50, "50000000"),
        (0x80086601, 8, 0x50, "5000000000000000"),
        (0x80046601, 4, 0x20, "20000000"),
        (0x801C581F, 28, 0x10, "08000000" + "00" * 24),
        (0x801C581F, 28, 0x70, "98000000" + "00" * 24),
        (0x40086602, 0, 0x10, ""),
    ],
)
def test_the_reply_to_an_inode_flags_ioctl_has_the_requested_size(cmd: int, out_size: int, flags: int, answer: str) -> None:
    request_ = codec.Ioctl(3, 0, cmd, 0, 0, out_size, b"")
    assert_hex(file_attributes.answer(request_, flags), "00" * 16 + answer)


def test_a_create_reply_contains_an_entry_and_an_open_file() -> None:
    reply = REPLIES.created(7, 10, attr(10), Opened(3, keep_cache=True))
    assert reply[16:144] == REPLIES.entry(7, 10, attr(10))[16:]
    assert struct.unpack_from("<I", reply) == (160,) == (len(reply),)
    assert reply[144:] == struct.pack("<QII", 3, 2, 0)


@pytest.mark.parametrize(
    ("file", "flags"),
    [
        (Opened(3), 0),
        (Opened(3, keep_cache=True), 2),
        (Opened(3, direct_io=True), 1 | 64),
    ],
)
def test_an_open_reply_encodes_keep_cache_and_direct_io(file: Opened, flags: int) -> None:
    assert replies.opened(7, file) == struct.pack("<IiQQII", 32, 0, 7, 3, flags, 0)


def test_simple_replies_match_the_kernels_struct_layouts() -> None:
    assert replies.written(7, 9) == struct.pack("<IiQII", 24, 0, 7, 9, 0)
    assert replies.length(7, 9) == struct.pack("<IiQII", 24, 0, 7, 9, 0)
    assert replies.position(7, 9) == struct.pack("<IiQQ", 24, 0, 7, 9)
    assert replies.body(7, b"abc") == struct.pack("<IiQ", 19, 0, 7) + b"abc"
    packed = struct.pack("<QQQQQIII28x", 100, 40, 40, 9, 5, 4096, 255, 4096)
    assert replies.statfs(7, StatFs(4096, 100, 40, 9, 5, 255)) == struct.pack("<IiQ", 96, 0, 7) + packed


def test_a_read_reply_does_not_copy_its_data_and_cannot_exceed_the_requested_size() -> None:
    piece = memoryview(b"abcdef")
    head, *rest = replies.buffers(7, [piece[:2], b"xyz"], 5)
    assert head == struct.pack("<IiQ", 21, 0, 7)
    assert rest[0] == b"ab"
    assert isinstance(rest[0], memoryview)
    with pytest.raises(ValueError, match="6 bytes answer a read of 5"):
        replies.buffers(7, [piece], 5)


ITEMS = [
    DirItem(b".", 1, 4, 1, attr(1, 0o40755)),
    DirItem(b"..", 2, 4, 2, attr(2, 0o40755)),
    DirItem(b"known", 10, 8, 3, attr(10)),
    DirItem(b"exactly8", 11, 8, 4, None),
    DirItem(b"\xff" * 255, 12, 8, 5, attr(12)),
]


def unpack_listing(body: bytes, head: int) -> list[tuple[int, bytes, int, int, int]]:
    """Parse a listing as the kernel does, and return (nodeid, name, ino, cookie, type) for each entry."""
    entries, at = [], 0
    while at < len(body):
        nodeid = struct.unpack_from("<Q", body, at)[0] if head else 0
        ino, cookie, length, kind = struct.unpack_from("<QQII", body, at + head)
        start = at + head + 24
        entries.append((nodeid, body[start : start + length], ino, cookie, kind))
        at = start + (length + 7) // 8 * 8
    assert at == len(body)
    return entries


def test_a_readdir_reply_encodes_every_entry() -> None:
    entries = unpack_listing(replies.directory(ITEMS, 4096), 0)
    assert entries == [(0, item.name, item.ino, item.cookie, item.type) for item in ITEMS]


def test_readdirplus_references_no_inode_for_dot_entries_or_entries_without_attributes() -> None:
    listing = REPLIES.directory_plus(ITEMS, 4096)
    assert [entry[0] for entry in unpack_listing(listing.body, 128)] == [0, 0, 10, 0, 12]
    assert [inode.ino for _, inode in listing.referenced] == [10, 12]
    assert listing.body[2 * 160 :][:128] == REPLIES.entry(7, 10, attr(10))[16:]


@given(st.integers(0, 2000))
def test_a_listing_takes_as_many_entries_as_fit(size: int) -> None:
    plus = REPLIES.directory_plus(ITEMS, size)
    plain = replies.directory(ITEMS, size)
    for body, head in ((plus.body, 128), (plain, 0)):
        assert len(body) <= size
        entries = unpack_listing(body, head)
        assert [entry[1] for entry in entries] == [item.name for item in ITEMS[: len(entries)]]
        if len(entries) < len(ITEMS):
            name = ITEMS[len(entries)].name
            assert len(body) + head + 24 + (len(name) + 7) // 8 * 8 > size
    assert [inode.ino for _, inode in plus.referenced] == [
        i.ino for i in ITEMS[2 : len(unpack_listing(plus.body, 128))] if i.attr
    ]


@pytest.mark.parametrize(
    ("seconds", "split"), [(0, (0, 0)), (1.5, (1, 500_000_000)), (-3, (0, 0)), (1e-9, (0, 1)), (0.9999999999, (1, 0))]
)
def test_ttls_are_split_into_seconds_and_whole_nanoseconds(seconds: float, split: tuple[int, int]) -> None:
    assert replies.split_seconds(seconds) == split
