"""To compare sites, users need to see each process's library versions and devices.

These functions make the text that `gossamer status` shows for them.
"""

import platform
import sys

import torch

_LIBRARIES = ("gossamer", "torch", "transformers", "peft", "lightning")


def gpus_of(device: torch.device, num_ranks: int) -> str:
    """Describe a site's GPUs as "<num_ranks> x <name of `device`>", or "none" on the CPU."""
    kind = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    return "none" if device.type == "cpu" else f"{num_ranks} x {kind}"[:256]


def gpu_id_of(device: torch.device) -> str:
    """Return a text that is equal for all processes on one CUDA GPU; empty for other devices."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""


def platform_of(device: torch.device) -> str:
    """Return one line with this process's library and Python versions, and its device."""
    found = ((name, getattr(sys.modules.get(name), "__version__", None)) for name in _LIBRARIES)
    versions = ", ".join(f"{name} {version}" for name, version in found if version)
    kind = torch.cuda.get_device_name(device) if device.type == "cuda" else platform.machine()
    return f"{versions}, Python {platform.python_version()}, on {device.type} ({kind})"[:256]
