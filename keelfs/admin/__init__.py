"""What operators do to nodes, volumes, mirrors and mounts. The command line and the CSI driver call it."""
