"""Writes the stored examples of a release: python -m tests.formats VERSION, or `make formats`."""

import re
import sys

import keelfs.metaserver  # noqa: F401  # first, because it sets gRPC up as in a server
from tests.formats import examples

if len(sys.argv) != 2 or not re.fullmatch(r"\d+\.\d+\.\d+", sys.argv[1]):
    sys.exit(__doc__)
try:
    examples.generate(examples.RELEASES / sys.argv[1])
except FileExistsError as error:
    sys.exit(str(error))
