"""Tells a `break` out of a generator's loop from an exception in the loop's body.

Python closes the generator in the same way for both. After a `break` the program expects the run's
model in its next line, while a failed site must leave without ending the run.
"""

from __future__ import annotations

import dis
import inspect

_DROPS_ITERATOR = ("POP_TOP", "POP_ITER")  # as `break` and `return` do; neither can raise


def is_left_by_break() -> bool:
    """Return whether `break` or `return` closes the calling generator; False if in doubt."""
    frame = inspect.currentframe()
    while frame is not None and (
        frame.f_globals.get("__name__") in (__name__, "contextlib")
        or frame.f_code.co_flags & inspect.CO_GENERATOR  # such as a progress bar's
    ):
        frame = frame.f_back
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPS_ITERATOR
