"""`keelfs csi ...`: the parts of the Kubernetes driver, one file each. They import the Kubernetes client only when they run."""
