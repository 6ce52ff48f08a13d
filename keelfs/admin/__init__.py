"""Administrative operations on nodes, volumes, mirrors and mounts, for the command line and the CSI driver."""
