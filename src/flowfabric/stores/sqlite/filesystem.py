"""Detection of the file system under a database file: a local disk, memory or a network mount."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

UNKNOWN: Final = "unknown"
IN_MEMORY: Final = frozenset({"ramfs", "tmpfs"})
"""The types of file system that are held in memory, and so lose their contents on power loss."""
REMOTE: Final = frozenset(
    {
        "9p", "afs", "ceph", "cifs", "fakeowner", "fuse.ceph", "fuse.gcsfuse", "fuse.glusterfs",
        "fuse.grpcfuse", "fuse.s3fs", "fuse.sshfs", "lustre", "ncpfs", "nfs", "nfs4", "prl_fs", "smb3",
        "smbfs", "vboxsf", "virtiofs", "vmhgfs",
    }
)  # fmt: skip
"""File systems that another machine can also write to, including folders shared with a virtual machine."""


def file_system_of(path: str, mounts: str = "/proc/self/mountinfo") -> str:
    """Return the Linux name of a file's file system type, or ``UNKNOWN`` on other systems."""
    try:
        device = Path(path).stat().st_dev
        lines = Path(mounts).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return UNKNOWN
    device_id = f"{os.major(device)}:{os.minor(device)}"
    for line in lines:
        fields, _, details = line.partition(" - ")
        if fields.split(" ")[2:3] == [device_id]:
            return details.partition(" ")[0]
    return UNKNOWN
