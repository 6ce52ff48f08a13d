"""What a cluster is doing: counts, the reports of mounts, hints, and the Activity service. No part of the state."""
