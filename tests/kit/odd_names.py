"""Names of files that shells, URLs, terminals and templates treat specially."""

import os

from hypothesis import strategies as st

PIECES = (
    *" \t\n\r;&|'\"\\`#?%@:,=*~!+-é日\u202e",
    *("$(x)", "%41", "%ff", "[b]", "[/]", "{0}", "%s", "<i>", "\x1b[2J", ":smile:", os.fsdecode(b"\xff")),
)
#: One name with all of them.
ODDEST = "-" + "".join(PIECES).replace("/", "") + " "

odd_names = st.lists(st.sampled_from([*PIECES, "a"]), min_size=1, max_size=8).map(lambda parts: "".join(parts).replace("/", ""))
