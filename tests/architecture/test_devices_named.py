"""Each new tensor names its device, so that `torch.set_default_device` in a program changes none.

Otherwise a vote or a header would be on the GPU in the user's thread, and on the CPU in the others.
"""

import ast
from pathlib import Path

from torch.utils._device import _device_constructors

PACKAGE = Path(__file__).parents[2] / "src" / "gossamer"
CONSTRUCTORS = {f"torch.{function.__name__}" for function in _device_constructors()}

# A model is built on the default device, which `Engine` sets to the CPU or to "meta".
MODELS = {
    "tasks/models/llama.py": {"torch.ones(dim)", "torch.empty(shape.vocab_size, shape.dim)"},
    "tasks/toy.py": {"torch.zeros(num_parameters, dtype=dtype)"},
}


def without_device(path: Path) -> list[ast.Call]:
    """Return the calls in a file that make a tensor on the default device."""
    allowed = MODELS.get(path.relative_to(PACKAGE).as_posix(), set())
    source = path.read_text(encoding="utf-8")
    if not any(f"{name}(" in source for name in CONSTRUCTORS):
        return []
    return [
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func) in CONSTRUCTORS
        and all(keyword.arg != "device" for keyword in node.keywords)
        and ast.unparse(node) not in allowed
    ]


def test_no_tensor_is_made_on_the_default_device() -> None:
    files = PACKAGE.rglob("*.py")
    found = [f"{path}:{call.lineno}" for path in files for call in without_device(path)]
    assert not found, f'add device="cpu", or the device of what they are used with: {found}'
