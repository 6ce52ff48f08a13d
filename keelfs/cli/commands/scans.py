"""`keelfs find` and `keelfs usage`: the servers scan a tree, and the command prints what they send."""

from __future__ import annotations

import csv
import json
import os
import stat
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import Annotated, Any, Final

import typer

from keelfs.admin.volume import usage_rows
from keelfs.admin.volume.usage_rows import UsageBy, UsageRow
from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.owner_names import GROUPS, USERS
from keelfs.base.printable import plain
from keelfs.base.quantity import parse_age, parse_size
from keelfs.base.wording import counted, second_text, size_text
from keelfs.cli.commands.shared_options import AdminOption, JsonOption
from keelfs.client.volume_url import SCHEME, escaped_path
from keelfs.config.target import below, place_of, volume_path
from keelfs.core.lifecycle.usage_terms import AGES_DAYS, OUTSIDE_BUCKET, BucketPart
from keelfs.core.snapshots.numbering import split
from keelfs.protos import scan_pb2
from keelfs.rpc.mount_client import calls_for

_LISTED_MAX: Final = 10
_MEANINGS: Final = {
    BucketPart.LIVE: "files; what clones share counts once",
    BucketPart.TRASH: "kept by the trash on top of that",
    BucketPart.SNAPSHOTS: "kept by snapshots on top of that",
    BucketPart.BACKUPS: "kept by backups on top of that",
    BucketPart.DELETING: "delete queue, removed open files",
    BucketPart.DEAD: "unused parts of packs and slices",
    BucketPart.TRAILERS: "checksums and encryption",
    BucketPart.INLINE: "in the metadata, not in the bucket",
    BucketPart.BORROWED: "in another volume's objects",
}

_Directory = Annotated[str, typer.Argument(metavar="PATH", help="A directory on a mount, or keel://host[:port]/volume[/path].")]


class _Scan:
    """Runs a scan, and reports the directories that it skips."""

    def __init__(self, target: str, admin_at: str) -> None:
        self._target = target
        self._admin_at = admin_at
        self._skipped: Counter[bool] = Counter()  # True counts junctions, False counts unreadable directories
        self._notes: list[str] = []

    def pieces(self, request: scan_pb2.ScanRequest) -> Iterator[scan_pb2.ScanPiece]:
        if split(place_of(self._target).ino)[0]:  # looking up the inode also rejects symbolic links and missing paths
            raise ClientError("this command cannot read snapshots; use find(1) or du(1) there", exit_code=ExitCode.USAGE)
        url, request.path = volume_path(self._target)
        request.volume = url.volume
        was_queued = False
        with closing(calls_for(self._target, self._admin_at)) as client:
            for piece in client.scan(request):
                if piece.is_queued and not was_queued:
                    say("waiting for other scans to end")
                    was_queued = True
                for entry in piece.skipped:
                    self._skipped[bool(entry.volume)] += 1
                    if self._skipped[bool(entry.volume)] <= _LISTED_MAX:
                        reason = (
                            f"a junction to volume {entry.volume}; run the command there"
                            if entry.volume
                            else "permission denied"
                        )
                        say(plain(f"skipped {os.path.join(self._target, os.fsdecode(entry.path))}: {reason}"))
                self._notes += piece.notes
                yield piece

    def omissions(self) -> dict[str, object]:
        return {"unreadable": self._skipped[False], "junctions": self._skipped[True], "notes": self._notes}

    def finish(self) -> None:
        """Print the notes. As find(1) and du(1) do, fail if a directory could not be read."""
        for note in self._notes:
            say(note)
        if self._skipped[True] > _LISTED_MAX:
            say(f"skipped {self._skipped[True]} junctions in all; `keelfs volume junctions` lists them")
        if unreadable := self._skipped[False]:
            raise ClientError(f"the result lacks {counted(unreadable, 'directory', 'directories')} that you may not read")


def find(
    target: _Directory,
    name: Annotated[
        list[str] | None, typer.Option(metavar="PATTERN", help="The name matches this shell pattern, or one of several.")
    ] = None,
    larger: Annotated[str | None, typer.Option(metavar="SIZE", help="Larger than this.")] = None,
    smaller: Annotated[str | None, typer.Option(metavar="SIZE", help="Smaller than this.")] = None,
    user: Annotated[str | None, typer.Option(help="Owned by this user, a name or a number.")] = None,
    group: Annotated[str | None, typer.Option(help="Owned by this group, a name or a number.")] = None,
    unmodified: Annotated[str | None, typer.Option(metavar="DURATION", help="Not changed or moved for this long.")] = None,
    unused: Annotated[str | None, typer.Option(metavar="DURATION", help="Not read, changed or moved for this long.")] = None,
    null: Annotated[bool, typer.Option("--null", "-0", help="End each path with NUL, for `xargs -0`.")] = False,
    long: Annotated[bool, typer.Option("--long", "-l", help="Add mode, owners, size, and days of change and use.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Write a line of JSON for each file.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """List files by name, size, owner and age. Directories are searched, but not listed."""
    if null + long + as_json > 1:
        raise ClientError("give only one of -0, --long and --json", exit_code=ExitCode.USAGE)
    conditions = scan_pb2.Conditions(
        names=map(os.fsencode, name or ()),
        larger=None if larger is None else parse_size(larger),
        smaller=None if smaller is None else parse_size(smaller),
        uid=None if user is None else USERS.number(user),
        gid=None if group is None else GROUPS.number(group),
        unmodified_ns=_age_ns(unmodified),
        unused_ns=_age_ns(unused),
    )
    scan = _Scan(target, admin_at)
    terminator = b"\0" if null else b"\n"
    is_text = long or as_json or (sys.stdout.isatty() and not null)
    for piece in scan.pieces(scan_pb2.ScanRequest(find=scan_pb2.FindFiles(conditions=conditions, details=long or as_json))):
        for batch in piece.found:
            directory, names = os.fsencode(below(target, batch.directory)), batch.names
            if target.startswith(SCHEME):
                names = b"\0".join(escaped_path(file_name).encode() for file_name in names.split(b"\0"))
            if is_text:
                paths = [os.fsdecode(directory + file_name) for file_name in names.split(b"\0")]
                lines = (
                    map(_json_line if as_json else _long_line, paths, batch.details, strict=False)
                    if batch.details
                    else map(plain, paths)
                )
                sys.stdout.write("\n".join(lines) + "\n")
            else:
                sys.stdout.buffer.write(directory + names.replace(b"\0", terminator + directory) + terminator)
        sys.stdout.flush()
    scan.finish()


def _age_ns(text: str | None) -> int | None:
    return None if text is None else parse_age(text) * 10**9


def _json_line(path: str, details: scan_pb2.FileDetails) -> str:
    return json.dumps({"path": path} | {field.name: getattr(details, field.name) for field in details.DESCRIPTOR.fields})


def _long_line(path: str, details: scan_pb2.FileDetails) -> str:
    days = f"{second_text(details.modified_s)[:10]} {second_text(details.used_s)[:10]}"
    owners = f"{USERS.name(details.uid):<8} {GROUPS.name(details.gid):<8}"
    return f"{stat.filemode(details.mode)} {owners} {details.size:>12} {days} {plain(path)}"


def usage(
    target: _Directory,
    by: Annotated[
        UsageBy | None,
        typer.Option(
            metavar="WORD",
            case_sensitive=False,
            help="A row for each user, group, directory, age or class.",
            show_default="user",
        ),
    ] = None,
    bucket: Annotated[
        bool, typer.Option("--bucket", help="Explain a whole volume's objects, with the trash, snapshots and backups.")
    ] = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Write CSV.")] = False,
    as_json: JsonOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Show who uses the space, and what it costs."""
    if as_csv and as_json:
        raise ClientError("give only one of --csv and --json", exit_code=ExitCode.USAGE)
    if bucket and by in (UsageBy.AGE, UsageBy.DIRECTORY):
        raise ClientError(f"objects have no {by}; use --bucket with --by user, group or class", exit_code=ExitCode.USAGE)
    scan, group_by = _Scan(target, admin_at), by or UsageBy.USER
    request = scan_pb2.ScanRequest(bucket=group_by.grouping) if bucket else scan_pb2.ScanRequest(usage=group_by.grouping)
    cells = [cell for piece in scan.pieces(request) for cell in piece.cells]
    rows, total = usage_rows.rows(cells, group_by), usage_rows.total(cells)
    if bucket and by is UsageBy.CLASS and not (as_json or as_csv):
        rows = [row for row in rows if row.name]  # data outside the bucket has no class, and the table omits it
    if as_json:
        records = [_fields(row, bucket) for row in rows]
        emit_json({"by": group_by, "rows": records, "total": _fields(total, bucket)} | scan.omissions())
    elif as_csv:
        writer = csv.DictWriter(sys.stdout, list(_fields(total, bucket)), lineterminator="\n")
        writer.writeheader()
        # A spreadsheet would run a directory's name such as =CMD() as a formula.
        prefix = "./" if group_by is UsageBy.DIRECTORY else ""
        writer.writerows(_fields(row, bucket) | {"name": prefix + plain(row.name)} for row in rows)
    else:
        table = _parts(cells) if bucket and by is None else [_table_row(row, group_by, bucket) for row in (*rows, total)]
        _print_table(table, total)
        if not bucket and not request.path.strip(b"/"):
            say("clones count in full, and the trash, snapshots and backups not at all; --bucket shows what is stored")
    scan.finish()


def _fields(row: UsageRow, bucket: bool) -> dict[str, Any]:
    """Return a row for JSON and CSV output (docs/reference/json.md)."""
    fields = {"name": row.name, "id": row.id, "bytes": row.size, "monthly_cost": round(row.cost, 6)}
    if bucket:
        return fields | {f"{part}_bytes": row.by_part[part] for part in BucketPart}
    return fields | {"files": row.files} | {f"unused_{days}d_bytes": row.unused(days) for days in AGES_DAYS if days}


def _table_row(row: UsageRow, by: UsageBy, bucket: bool) -> dict[str, object]:
    """Return a row for the human-readable table."""
    columns: dict[str, object] = {"unused for" if by is UsageBy.AGE else by: row.name or "(none)", "size": size_text(row.size)}
    if bucket:
        columns |= {part: size_text(row.by_part[part]) for part in BucketPart if part not in OUTSIDE_BUCKET}
    else:
        columns |= {"files": row.files} | ({} if by is UsageBy.AGE else {"unused for 30 days": size_text(row.unused(30))})
    return columns | {"monthly cost": f"{row.cost:,.2f}"}


def _parts(cells: list[scan_pb2.UsageCell]) -> list[dict[str, object]]:
    """Return a table row for each part of the bucket, for their total, and for each part outside the bucket."""
    parts = {part: usage_rows.total((cell for cell in cells if cell.part == part), part) for part in BucketPart}
    total = usage_rows.total(cells)
    lines = [(row, row.size, _MEANINGS[part]) for part, row in parts.items() if part not in OUTSIDE_BUCKET]
    lines.append((total, total.size, "the volume's objects"))
    lines += [(parts[part], total.by_part[part], _MEANINGS[part]) for part in OUTSIDE_BUCKET if total.by_part[part]]
    return [
        {"part": row.name, "size": size_text(size), "monthly cost": f"{row.cost:,.2f}", "what": meaning}
        for row, size, meaning in lines
    ]


def _print_table(rows: list[dict[str, object]], total: UsageRow) -> None:
    columns = [name for name in rows[0] if total.cost or name != "monthly cost"]
    emit_table("", columns, [[row[name] for name in columns] for row in rows])
    if total.cost:
        say(
            "costs are estimates for storage alone, at list prices in US dollars unless `keelfs volume set --price` gave others"
        )
