"""Refuses a database that is mounted into a container without its folder.

SQLite keeps the write-ahead log beside the file. So each container would have its own log, miss the commits of the others,
and overwrite their pages.
"""

import os
import re
from pathlib import Path
from typing import Final

from casty_trio.errors import SettingsError

MOUNTS: Final = Path("/proc/self/mountinfo")
"""The mounts of this process. `os.path.ismount` misses a bind mount within one file system."""


def refuse_mounted_file(path: str) -> None:
    """Raise a `SettingsError` if a file, or the target of a link, is a mount point. This does not open the file."""
    real_path = os.path.realpath(path)
    if real_path in _mount_points() and Path(real_path).is_file():
        raise SettingsError(
            f"{real_path} is mounted as a single file. Other containers would not see the write-ahead log beside it, which "
            "corrupts the database: put the file into a folder, and mount only that folder"
        )


def _mount_points() -> set[str]:
    try:
        lines = MOUNTS.read_bytes().split(b"\n")
    except OSError:  # only Linux has the file
        return set()
    return {_unescape(line.split(b" ")[4]) for line in lines if line}


def _unescape(field: bytes) -> str:
    """Decode a path, in which Linux writes white space and backslashes as octal numbers."""
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda found: bytes([int(found[1], 8)]), field))
