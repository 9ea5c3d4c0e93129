"""Chooses between accelerator and host memory for the flat vector and the method's state.

On the model's device the state is faster, as only outgoing messages are copied to host memory. But
a program's activations are not known before it trains, and may fill the device. So by default the
state begins in host memory. It moves once, between two rounds, if the steps so far have left ample
room. A site whose later steps run out of memory all the same is restarted with less on its device
(`gossamer.cluster.full_device`).
"""

from collections.abc import Sequence
from typing import NamedTuple, get_args

import torch
from torch import Tensor

from gossamer.cluster.full_device import DeviceUse, allowed_use, mark_full
from gossamer.core.units import format_bytes
from gossamer.decoupled.vectors.device_check import decodes_like_host
from gossamer.errors import ConfigError
from gossamer.methods.base import SITE_VECTORS, Method
from gossamer.program.ranks.site import Site, local_part
from gossamer.runtime.membership.settings import StateOn
from gossamer.training.device_room import room_bytes

STEPS_MEASURED = 2
"""The steps that show a program's peak: the second is the first with the optimizer's state."""

_HOST = torch.device("cpu")


class StatePlace(NamedTuple):
    """The `state_on` setting, the state's size (`Method.site_vectors`), and a limit for "auto"."""

    state_on: StateOn
    vectors: float
    allowed: DeviceUse = "state"


ANYWHERE = StatePlace("auto", SITE_VECTORS)


def state_place(state_on: StateOn, method: Method) -> StatePlace:
    """Validate the `state_on` setting, and turn "auto" into "host" for a user-defined method.

    Such a method may create tensors on the CPU, or keep one from round to round. Raises
    `ConfigError` for an unknown value.
    """
    if state_on not in get_args(StateOn):
        raise ConfigError(f'state_on: got {state_on!r}; allowed: "auto", "device", "host"')
    needs_host = state_on == "auto" and not method.is_built_in
    return StatePlace("host" if needs_host else state_on, method.site_vectors, allowed_use())


def choose_state_device(
    place: StatePlace, parameters: Sequence[Tensor], vector_bytes: int, site: Site
) -> tuple[torch.device, str | None]:
    """Choose the outer state's first place, the model's device or the host, alike on all ranks.

    The outer state is the flat parameter vector, and the method's vectors of the same size.
    Returns the device, and the reason for the user, which is None for a model on the CPU.

    Args:
        parameters: the model's trained parameters.
        vector_bytes: the size of this rank's part of the flat vector.

    Raises `ConfigError` if `state_on` is "device", and a rank's parameters are on several devices.
    """
    state_on = place.state_on
    devices = list(dict.fromkeys(local_part(parameter).device for parameter in parameters))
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
        obstacle = f"the first round has yet to show how much of {device} the steps need"
    num_obstacles, num_spread = site.sum([obstacle is not None, len(devices) > 1])
    if state_on == "device" and num_spread:
        raise ConfigError(
            'state_on: "device" needs all trained parameters of a process on one device, and they '
            "are on several; leave `state_on=` out"
        )
    if all(device.type in ("cpu", "meta") for device in devices):
        return _HOST, None
    return _decided(device, place.vectors * vector_bytes, obstacle, num_obstacles)


def measured_state_device(
    place: StatePlace, device: torch.device | None, vector_bytes: int, site: Site
) -> tuple[torch.device, str]:
    """Do `choose_state_device` for "auto", once some steps have shown their peak.

    Args:
        device: the model's; None if this rank's state has to stay on the host.
    """
    state_bytes = place.vectors * vector_bytes
    obstacle = None
    if device is None:
        obstacle = "the model is not on one GPU"
    elif state_bytes > (room := room_bytes(device)):
        obstacle = (
            f"the steps leave it only {format_bytes(round(room))} of {device}; "
            f'`state_on="device"` (`gm.join`, [cluster]) is faster if it fits'
        )
    elif not decodes_like_host(device):
        obstacle = f"{device} decodes an update to other bits than a CPU does"
    (num_obstacles,) = site.sum([obstacle is not None])
    return _decided(device or _HOST, state_bytes, obstacle, num_obstacles)


def _decided(
    device: torch.device, state_bytes: float, obstacle: str | None, num_obstacles: float
) -> tuple[torch.device, str]:
    state = f"the outer state (about {format_bytes(round(state_bytes))})"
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
