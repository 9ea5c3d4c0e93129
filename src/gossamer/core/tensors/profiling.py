"""Named ranges for PyTorch's profiler."""

from collections.abc import Callable
from functools import wraps

from torch.autograd import profiler


def profiled[**P, R](name: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that marks a function's calls as the range `gossamer::NAME`."""

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def marked(*args: P.args, **kwargs: P.kwargs) -> R:
            # A range costs two operator calls even without a profiler, which slows simulations.
            if not getattr(profiler, "_is_profiler_enabled", True):
                return function(*args, **kwargs)
            with profiler.record_function(f"gossamer::{name}"):
                return function(*args, **kwargs)

        return marked

    return decorate
