"""`keelfs csi ...`: the components of the CSI driver, one file each. They import the Kubernetes client only when they run."""
