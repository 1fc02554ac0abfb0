"""Counts how often nodes sync their disks."""

import re

from tests.harness.cluster import Cluster

# As a node's wrapper, this writes each sync to its log.
SYNC_TRACER = ("strace", "-f", "-qq", "--seccomp-bpf", "--trace=fsync,fdatasync,syncfs")
SYNC_CALL = re.compile(r"\b(fsync|fdatasync|syncfs)\(")


def count_syncs(cluster: Cluster) -> int:
    """Return the syncs so far of all nodes that run under `SYNC_TRACER`."""
    logs = map(cluster.log, cluster.running_nodes)
    return sum(len(SYNC_CALL.findall(log)) for log in logs)
