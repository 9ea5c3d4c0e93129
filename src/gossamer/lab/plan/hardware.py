"""Known GPUs: peak performance for training, from the data sheets, and memory; their names."""

import re
from dataclasses import dataclass
from functools import lru_cache


@dataclass(frozen=True, slots=True)
class Gpu:
    """One accelerator.

    Args:
        flops: peak operations per second on dense bf16 matrices (fp16 where it has no bf16).
        memory: bytes.
    """

    flops: float
    memory: float


GPUS: dict[str, Gpu] = {
    "B200": Gpu(2250e12, 180e9),
    "GH200": Gpu(989e12, 96e9),
    "GH200-144GB": Gpu(989e12, 144e9),
    "H200": Gpu(989e12, 141e9),
    "H100": Gpu(989e12, 80e9),
    "H100-PCIe": Gpu(756e12, 80e9),
    "H100-NVL": Gpu(835e12, 94e9),
    "MI300X": Gpu(1307e12, 192e9),
    "A100": Gpu(312e12, 80e9),
    "A100-40GB": Gpu(312e12, 40e9),
    "L40S": Gpu(362e12, 48e9),
    "L40": Gpu(181e12, 48e9),
    "RTX5090": Gpu(209e12, 32e9),
    "RTX4090": Gpu(165e12, 24e9),
    "RTX3090": Gpu(71e12, 24e9),
    "A6000": Gpu(155e12, 48e9),
    "A40": Gpu(150e12, 48e9),
    "A10": Gpu(125e12, 24e9),
    "A10G": Gpu(70e12, 24e9),
    "V100": Gpu(125e12, 32e9),
    "V100-16GB": Gpu(125e12, 16e9),
    "V100-PCIe": Gpu(112e12, 32e9),
    "V100-PCIe-16GB": Gpu(112e12, 16e9),
    "V100S-PCIe": Gpu(130e12, 32e9),
    "L4": Gpu(121e12, 24e9),
    "T4": Gpu(65e12, 16e9),
}
"""From the manufacturers' data sheets, for dense matrices."""

_COUNT = r"([1-9]\d{0,6})"
_TIMES = r" ?[xX*\N{MULTIPLICATION SIGN}] ?"
_COUNT_FIRST = re.compile(rf"{_COUNT}(?:{_TIMES}| )(\w.*)")
_COUNT_LAST = re.compile(rf"(.*\d.*?){_TIMES}{_COUNT}")
_MEMORY = re.compile(r"\b(\d{1,3}) ?g(?:i?b)?\b")
_GRACE_MEMORY = (120, 240, 480)  # GB; nvidia-smi names a GH200 by the memory of its CPU
# Words of shops and of nvidia-smi that do not tell one entry from another.
_IGNORED = re.compile(
    r"\b(nvidia|amd|geforce|tesla|instinct|tensor core|sxm\d?|oam|hbm\d?e?|gpus?)\b|\brtx"
)


@lru_cache(maxsize=1024)  # a plan asks for each site again and again
def parse_gpus(text: str) -> tuple[int, str]:
    """Return the number and the type of "8xH100", "4 x RTX 4090" or "NVIDIA A100-SXM4-40GB x8".

    The type is a key of `GPUS`, or as it was given if it is not there. Raises `ValueError` where
    the text names none.
    """
    words = " ".join(text.split())
    readings = []
    if first := _COUNT_FIRST.fullmatch(words):
        readings.append((int(first[1]), first[2]))
    readings.append((1, words))
    if last := _COUNT_LAST.fullmatch(words):
        readings.append((int(last[2]), last[1]))
    for count, name in readings:
        if (known := _known_name(name)) is not None:
            return count, known
    count, name = readings[0]
    if not re.match(rf"[A-Za-z]|\d{{4}}(?!\d*{_TIMES})", name):
        raise ValueError(f"a number and a name such as 8xH100 expected; got {text!r}")
    return count, name


def _known_name(name: str) -> str | None:
    """Return the key of `GPUS` for a GPU's name, if the memory that it states is that entry's."""
    words = re.sub(r"[\W_]+", " ", name.lower())
    stated = [int(size) for size in _MEMORY.findall(words)]
    model = _squeezed(_MEMORY.sub("", words))
    if model == "gh200":
        stated = [size for size in stated if size not in _GRACE_MEMORY]
    keys = {_squeezed(key.lower()): key for key in GPUS}
    # An entry stands for both forms of a GPU, unless its PCIe card has one too. "s" is a plural.
    for plain in (model, model.replace("pcie", ""), re.sub(r"(?<=[\dg])s$", "", model)):
        for key in (keys.get(plain), *(keys.get(f"{plain}{size}gb") for size in stated)):
            if key is not None and all(size * 1e9 == GPUS[key].memory for size in stated):
                return key
    return None


def _squeezed(name: str) -> str:
    return re.sub(r"\W", "", _IGNORED.sub("", name))
