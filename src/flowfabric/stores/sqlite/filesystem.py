"""Detection of the file system under a database file: a local disk, memory or a network mount."""

from typing import Final

from flowfabric.util import platform

UNKNOWN: Final = "unknown"
IN_MEMORY: Final = frozenset({"ramfs", "tmpfs"})
"""The types of file system that are held in memory, and so lose their contents on power loss."""
REMOTE: Final = frozenset(
    {
        "9p", "afpfs", "afs", "ceph", "cifs", "fakeowner", "fuse.ceph", "fuse.gcsfuse", "fuse.glusterfs",
        "fuse.grpcfuse", "fuse.s3fs", "fuse.sshfs", "lustre", "ncpfs", "nfs", "nfs4", "prl_fs", "smb3",
        "smbfs", "vboxsf", "virtiofs", "vmhgfs", "webdav",
    }
)  # fmt: skip
"""File systems that another machine can also write to, including folders shared with a virtual machine."""


def file_system_of(path: str, mounts: str = "/proc/self/mountinfo") -> str:
    """Return the name of a file's file system type, or ``UNKNOWN``."""
    return platform.file_system_of(path, mounts) or UNKNOWN
