"""The mark by which a site that has run out of GPU memory leaves more of it at its next start.

No measurement shows what later steps will need, so the failure is the measurement. The supervisor
names the mark's file, which lies beside the site's log.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Literal

MARK_VARIABLE = "GOSSAMER_FULL_GPU_MARK"
MARK_NAME = "full-gpu"

DeviceUse = Literal["state", "fragments", "nothing"]
"""What Gossamer may keep on a site's GPU."""


def allowed_use() -> DeviceUse:
    """Return what the earlier starts of this site have left allowed."""
    with suppress(OSError, KeyError):
        has_room = Path(os.environ[MARK_VARIABLE]).read_bytes().strip() == b"fragments"
        return "fragments" if has_room else "nothing"
    return "state"


def mark_full(use: DeviceUse) -> bool:
    """Allow less than this `use` from the next start on; return whether the mark was written."""
    with suppress(OSError, KeyError):
        path = Path(os.environ[MARK_VARIABLE])
        path.parent.mkdir(parents=True, exist_ok=True)  # a rank may be on another machine
        path.write_text("fragments\n" if use == "state" else "nothing\n", "utf-8")
        return True
    return False
