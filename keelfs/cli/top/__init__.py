"""`keelfs top`: polls a cluster, lays out the results, and drives the terminal."""
