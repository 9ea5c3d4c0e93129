"""Chooses between accelerator and host memory for the flat vector and the method's state.

On the model's device the state is faster, as only outgoing messages are copied to host memory. But
a program's activations are not known before it trains, and may fill the device. So by default the
state goes there only if it takes a small fraction of the free memory. A site that runs out of
memory all the same is restarted with less on its device (`gossamer.cluster.full_device`).
"""

from collections.abc import Sequence
from typing import NamedTuple, get_args

import torch
from torch import Tensor

from gossamer.cluster.full_device import DeviceUse, allowed_use, mark_full
from gossamer.errors import ConfigError
from gossamer.membership.settings import StateOn
from gossamer.methods.base import SITE_VECTORS, Method
from gossamer.program.ranks.site import Site, local_part
from gossamer.runtime.memory import free_bytes
from gossamer.utils.units import format_bytes

TRAINING_VECTORS = 3  # that training has yet to allocate: a gradient and two moments
ROOM_SHARE = 0.1  # of the remaining free memory; the rest is left for activations

_HOST = torch.device("cpu")


class StatePlace(NamedTuple):
    """The `state_on` setting, the state's size (`Method.site_vectors`), and a limit for "auto"."""

    state_on: StateOn
    vectors: float
    allowed: DeviceUse = "state"


ANYWHERE = StatePlace("auto", SITE_VECTORS)


def state_place(state_on: StateOn, method: Method) -> StatePlace:
    """Validate the `state_on` setting, and turn "auto" into "host" for a user-defined method.

    Such a method may create tensors on the CPU. Raises `ConfigError` for an unknown value.
    """
    if state_on not in get_args(StateOn):
        raise ConfigError(f'state_on: got {state_on!r}; allowed: "auto", "device", "host"')
    needs_host = state_on == "auto" and not method.is_built_in
    return StatePlace("host" if needs_host else state_on, method.site_vectors, allowed_use())


def choose_state_device(
    place: StatePlace, parameters: Sequence[Tensor], vector_bytes: int, site: Site
) -> tuple[torch.device, str | None]:
    """Choose the model's device or host memory for the outer state, alike on all ranks of a site.

    The outer state is the flat parameter vector, and the method's vectors of the same size.
    Returns the device, and the reason for the user, which is None for a model on the CPU.

    Args:
        parameters: the model's trained parameters.
        vector_bytes: the size of this rank's part of the flat vector.

    Raises `ConfigError` if `state_on` is "device", and a rank's parameters are on several devices.
    """
    state_on = place.state_on
    state_bytes = round(place.vectors * vector_bytes)
    parts = [local_part(parameter) for parameter in parameters]
    devices = list(dict.fromkeys(part.device for part in parts))
    device = devices[0] if len(devices) == 1 else _HOST
    obstacle = None
    if len(devices) > 1:
        obstacle = f"the model is on several devices ({', '.join(map(str, devices))})"
    elif device.type in ("cpu", "meta"):
        obstacle = "the model is on the CPU"
    elif state_on == "host":
        obstacle = 'state_on is "host", or the method is one of your own'
    elif state_on == "auto" and place.allowed != "state":
        obstacle = f'this site has run out of memory on {device}; `state_on="device"` tries again'
    elif state_on == "auto":
        training_bytes = TRAINING_VECTORS * sum(part.nbytes for part in parts)
        obstacle = _lack_of_room(device, state_bytes, training_bytes)
    num_obstacles, num_spread = site.sum([obstacle is not None, len(devices) > 1])
    if state_on == "device" and num_spread:
        raise ConfigError(
            'state_on: "device" needs all trained parameters of a process on one device, and they '
            "are on several; leave `state_on=` out"
        )
    if all(device.type in ("cpu", "meta") for device in devices):
        return _HOST, None
    state = f"the outer state (about {format_bytes(state_bytes)})"
    if num_obstacles:
        why = obstacle or "another process of the site has no room for its part on a device"
        return _HOST, f"{state} is in host memory: {why}"
    return device, (
        f"{state} is on {device}, so that only payloads are copied to the host; "
        f'`state_on="host"` (`gm.join`, [cluster]) leaves that memory to training'
    )


def note_full_device(error: BaseException, state_on: StateOn, *, is_resident: bool) -> None:
    """Let the site's next start leave more of its device, or tell the user how to.

    Args:
        is_resident: the state is on the device; otherwise its fragments stream through it.
    """
    if state_on == "auto" and mark_full("state" if is_resident else "fragments"):
        error.add_note("From its next start on, this site leaves more GPU memory to training")
    else:
        error.add_note('`gm.join(..., state_on="host")` leaves more GPU memory to training')


def _lack_of_room(device: torch.device, state_bytes: int, training_bytes: int) -> str | None:
    """Return a reason why `state_bytes` may not fit on a device; None if there is ample room."""
    free = free_bytes(device)[device.type]
    if free is None:
        return f"the free memory of {device} is not known"
    room = max(0, free - training_bytes)
    if state_bytes <= ROOM_SHARE * room:
        return None
    return (
        f"it would take more than {ROOM_SHARE:.0%} of the {format_bytes(room)} that {device} has "
        f'left for activations; `state_on="device"` (`gm.join`, [cluster]) is faster if it fits'
    )
