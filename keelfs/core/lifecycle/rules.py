"""Policies and their rules, and the text form that commands, the state, the changelog and Kubernetes share:

remove unused=30d; remove name=ckpt-* keep=3; move=GLACIER_IR unmodified=90d larger=1M; write=STANDARD_IA
"""

from __future__ import annotations

import errno
import re
from dataclasses import dataclass
from functools import lru_cache
from itertools import combinations
from typing import Final

from keelfs.core import keys
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import xattrs
from keelfs.core.lifecycle import amounts
from keelfs.core.lifecycle.selection import FileSelection
from keelfs.core.model import Inode
from keelfs.core.settings import CLASS_NAME, UNPRINTABLE
from keelfs.core.txn import ReadTxn

#: The text of a policy without rules. It exempts a directory from the policy above it.
EXEMPT: Final = "exempt"
TEXT_MAX: Final = 1024
RULES_MAX: Final = 8
#: The limit on the sum of keep= over all rules of a policy, because each removal rechecks the newer entries.
KEEP_MAX: Final = 1000
#: The default for unused= in a rule with keep=N that specifies no age.
UNIT_AGE_NS: Final = 3600 * 10**9

_ID_MAX: Final = 2**32 - 2
_CONDITIONS: Final = ("unused", "unmodified", "keep", "name", "larger", "smaller", "user", "group")


@dataclass(frozen=True, slots=True)
class PolicyRule:
    """Removes the selected files, or moves their data to `storage_class`. With `keep`, all conditions apply to whole
    units, which may be directories (units.py)."""

    text: str
    selection: FileSelection
    storage_class: str = ""
    keep: int | None = None

    @property
    def removes(self) -> bool:
        return not self.storage_class


@dataclass(frozen=True, slots=True)
class DirectoryPolicy:
    """The rules for the files below a directory, and the storage class of new data ("": the store's default)."""

    rules: tuple[PolicyRule, ...] = ()
    write_class: str = ""

    @property
    def text(self) -> str:
        write_clause = [f"write={self.write_class}"] if self.write_class else []
        return "; ".join([rule.text for rule in self.rules] + write_clause) or EXEMPT


def of(txn: ReadTxn, directory: Inode) -> DirectoryPolicy | None:
    """Return the directory's own policy, or None. Raises CorruptState."""
    value = txn.get(keys.xattr(directory.ino, xattrs.POLICY))
    try:
        return None if value is None else parse(value.decode())
    except (FsError, UnicodeDecodeError) as error:
        raise CorruptState(f"the policy of directory {directory.ino} cannot be read: {error}") from error


@lru_cache(64)  # cached, because a pass rechecks the policy for each file
def parse(text: str) -> DirectoryPolicy:
    """Parse a policy. Users and groups must be numbers. Raises FsError (EINVAL), with a message that suggests a fix."""
    clauses = [clause.split() for clause in text.split(";") if clause.strip()]
    normalized = "; ".join(" ".join(words) for words in clauses)
    if not 0 < len(clauses) <= RULES_MAX or len(normalized) > TEXT_MAX or UNPRINTABLE.search(normalized):
        raise _invalid(f"a policy has 1 to {RULES_MAX} rules, and at most {TEXT_MAX} printable characters")
    if normalized == EXEMPT:
        return DirectoryPolicy()
    write_clause = [word for words in clauses if words[0].startswith("write=") for word in words]
    if len(write_clause) > 1:
        raise _invalid("write=CLASS applies to all new data; give it once, without conditions")
    rules = tuple(_rule(words) for words in clauses if words != write_clause)
    if sum(rule.keep or 0 for rule in rules) > KEEP_MAX:
        raise _invalid(f"the values of keep= in a policy may add up to {KEEP_MAX}; choose lower ones")
    for first, later in combinations((rule for rule in rules if not rule.removes and rule.keep is None), 2):
        if later.selection.includes(first.selection):
            reason = f"{first.text!r} would never apply, because the last move that is due wins"
            raise _invalid(f"{reason}; put it after {later.text!r}")
    return DirectoryPolicy(rules, _class(write_clause[0]) if write_clause else "")


def moves_data(text: str) -> bool:
    """Whether the text of a stored policy has a rule with move=. This is much faster than `parse`."""
    return "; move=" in f"; {text}"


def _rule(words: list[str]) -> PolicyRule:
    action = words[0]
    conditions: dict[str, str] = {}
    names: list[bytes] = []
    if action != "remove" and not action.startswith("move="):
        raise _invalid(f"a rule starts with remove, move=CLASS or write=CLASS, not {action!r}; {EXEMPT} must stand alone")
    for word in words[1:]:
        condition, _, value = word.partition("=")
        if condition not in _CONDITIONS or not value:
            raise _invalid(f"{word!r} is not a condition; write NAME=VALUE, where NAME is one of {', '.join(_CONDITIONS)}")
        if condition in conditions:
            raise _invalid(f"a rule has {condition}= twice; write two rules")
        if condition == "name":
            names.append(value.encode())
        else:
            conditions[condition] = value
    keep = _number(conditions, "keep", 0, KEEP_MAX)
    has_age = "unused" in conditions or "unmodified" in conditions
    if not keep and not has_age:
        raise _invalid(f"{' '.join(words)!r} would apply to new files too; add unused=, unmodified= or keep=")
    selection = FileSelection(
        tuple(names),
        larger=amounts.large_size(conditions["larger"]) if "larger" in conditions else None,
        smaller=amounts.size(conditions["smaller"]) if "smaller" in conditions else None,
        uid=_number(conditions, "user", 0, _ID_MAX),
        gid=_number(conditions, "group", 0, _ID_MAX),
        unmodified_ns=_age_ns(conditions, "unmodified"),
        unused_ns=_age_ns(conditions, "unused") if has_age else UNIT_AGE_NS,
    )
    storage_class = "" if action == "remove" else _class(action)
    return PolicyRule(" ".join(words), selection, storage_class, keep)


def _age_ns(conditions: dict[str, str], condition: str) -> int | None:
    return amounts.age_s(conditions[condition]) * 10**9 if condition in conditions else None


def _number(conditions: dict[str, str], condition: str, lowest: int, highest: int) -> int | None:
    if (text := conditions.get(condition)) is None:
        return None
    if not re.fullmatch(r"[0-9]+", text) or not lowest <= int(text) <= highest:
        raise _invalid(f"{condition}={text} needs a number from {lowest} to {highest}")
    return int(text)


def _class(word: str) -> str:
    if not CLASS_NAME.fullmatch(name := word.partition("=")[2]):
        raise _invalid(f"{name!r} is not the name of a storage class; write for example STANDARD_IA")
    return name


def _invalid(reason: str) -> FsError:
    return FsError(errno.EINVAL, reason)
