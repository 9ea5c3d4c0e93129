"""A switch in user space that delays and loses packets, as not every kernel has `netem`.

`testing.namespaces.distant_hosts` runs this file as a program, and passes it its TAP devices. It
ends when its standard input closes. It imports nothing of Gossamer, so that it starts at once.
"""

import contextlib
import json
import os
import random
import select
import sys
import time
from collections import deque
from dataclasses import dataclass, field

_FRAME_BYTES_MAX = 1 << 16
_BATCH = 64  # frames from one device, before those that are due are delivered
_TICK_S = 0.001  # frames are handled in batches, which takes far less CPU time


@dataclass
class Port:
    """The link to one host, with the frames that are on their way to it.

    Args:
        rate: the bandwidth in bytes per second.
        queue_s: a frame that would wait longer for the link is dropped.
    """

    rate: float
    queue_s: float
    delay_s: float
    frames: deque[tuple[float, bytes]] = field(default_factory=deque)  # and when each is due
    _free_at: float = 0.0

    def put(self, frame: bytes, now: float) -> None:
        """Send a frame towards the host."""
        if self._free_at - now <= self.queue_s:
            self._free_at = max(self._free_at, now) + len(frame) / self.rate
            self.frames.append((self._free_at + self.delay_s, frame))


def switch(ports: dict[int, Port], loss: float) -> None:
    """Pass frames between the devices with these descriptors, until standard input closes."""
    chance = random.Random(0)
    owners: dict[bytes, list[Port]] = {}  # by Ethernet address
    while True:
        is_idle = not any(port.frames for port in ports.values())
        ready = select.select([sys.stdin.fileno(), *ports], [], [], None if is_idle else 0)[0]
        if sys.stdin.fileno() in ready:
            return
        is_behind = False
        for device in ready:
            others = [port for other, port in ports.items() if other != device]
            now = time.monotonic()
            with contextlib.suppress(OSError):  # there is no more, or the cable is out
                for _ in range(_BATCH):
                    frame = os.read(device, _FRAME_BYTES_MAX)
                    owners[frame[6:12]] = [ports[device]]
                    if chance.random() >= loss:
                        for port in owners.get(frame[:6], others):
                            port.put(frame, now)
                is_behind = True
        now = time.monotonic()
        for device, port in ports.items():
            while port.frames and port.frames[0][0] <= now:
                with contextlib.suppress(OSError):  # the cable is out
                    os.write(device, port.frames.popleft()[1])
        if not is_behind:
            time.sleep(_TICK_S)


if __name__ == "__main__":
    _devices, _links, _loss = json.loads(sys.argv[1])
    switch({device: Port(**link) for device, link in zip(_devices, _links, strict=True)}, _loss)
