"""What the dashboard shows of Kubernetes: pods, claims, mount pods and nodes, with their problems."""
