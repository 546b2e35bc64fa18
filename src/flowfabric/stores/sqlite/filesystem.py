"""What lies under a file: a disk of this machine, its memory, or another machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

UNKNOWN: Final = "unknown"
IN_MEMORY: Final = frozenset({"ramfs", "tmpfs"})
"""File systems that power loss empties."""
REMOTE: Final = frozenset(
    {
        "9p", "afs", "ceph", "cifs", "fakeowner", "fuse.ceph", "fuse.gcsfuse", "fuse.glusterfs",
        "fuse.grpcfuse", "fuse.s3fs", "fuse.sshfs", "lustre", "ncpfs", "nfs", "nfs4", "prl_fs", "smb3",
        "smbfs", "vboxsf", "virtiofs", "vmhgfs",
    }
)  # fmt: skip
"""File systems that another machine may write to as well, a host beside its virtual machine included."""


def file_system_of(path: str, mounts: str = "/proc/self/mountinfo") -> str:
    """The type of the file system that a file is on, as Linux names it; ``UNKNOWN`` elsewhere."""
    try:
        device = Path(path).stat().st_dev
        lines = Path(mounts).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return UNKNOWN
    place = f"{os.major(device)}:{os.minor(device)}"
    for line in lines:
        fields, _, described = line.partition(" - ")
        if fields.split(" ")[2:3] == [place]:
            return described.partition(" ")[0]
    return UNKNOWN
