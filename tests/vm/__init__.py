"""The package, systemd, cgroup v2, Slurm and power loss, on an emulated machine."""
