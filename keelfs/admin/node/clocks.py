"""What the health of a cluster says about its nodes' clocks (docs/concepts/clocks.md)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.base.wording import age_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from keelfs.protos import admin_pb2

#: Tokens allow as much.
SKEW_MAX_S: Final = 60.0


def wrong(ahead_s: Mapping[str, float]) -> tuple[Problem, ...]:
    """The nodes whose clocks differ from most others. `ahead_s`: of this machine's clock, which counts too, and wins a tie."""
    every = [0.0, *ahead_s.values()]
    right_s = max(every, key=lambda one: sum(abs(other - one) <= SKEW_MAX_S for other in every))
    others = "the other nodes'" if right_s else "this machine's"
    return tuple(
        Problem(
            ProblemKind.CLOCK_WRONG,
            name,
            f"the clock of {name or 'the server'} is {age_text(round(abs(off_s)))} "
            f"{'ahead of' if off_s > 0 else 'behind'} {others}",
            "set it with `timedatectl set-ntp true`",
        )
        for name in sorted(ahead_s)
        if abs(off_s := ahead_s[name] - right_s) > SKEW_MAX_S
    )


def jumps(nodes: Iterable[admin_pb2.StatusReply]) -> tuple[Problem, ...]:
    """A warning for each node whose clock has jumped."""
    return tuple(
        Problem(
            ProblemKind.CLOCK_JUMPED,
            one.name,
            f"the clock of {one.name or 'the server'} has jumped {'ahead' if one.clock_jump_s > 0 else 'back'} by "
            f"{age_text(abs(one.clock_jump_s))} within the last hour, so files may have wrong times",
            "check its time service",
        )
        for one in nodes
        if one.clock_jump_s
    )
