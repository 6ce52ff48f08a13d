"""The syntax of node and client names in certificates and in a cluster's membership."""

import re
from typing import Final

NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?", re.ASCII)
