"""The codes that a program passes to `sys.exit`, which Python does not tell its exit handlers.

They are noted from `import gossamer` on, as `sys.exit(main())` looks the function up before `main`
joins a run.
"""

import builtins
import sys
import threading
from collections.abc import Callable
from functools import wraps
from typing import Any

EXIT_CODES: list[object] = []
"""The codes of the main thread's calls of `sys.exit`, `exit` and `quit`, the newest last."""


def note_exit_codes() -> None:
    """Wrap the functions that end a program, so that they fill `EXIT_CODES`."""
    for owner, name in ((sys, "exit"), (builtins, "exit"), (builtins, "quit")):
        if hasattr(owner, name):
            setattr(owner, name, _noting(getattr(owner, name)))


def _noting(leave: Callable[[Any], object]) -> Callable[..., None]:
    @wraps(leave)
    def noting(code: object = None) -> None:
        if threading.current_thread() is threading.main_thread():
            EXIT_CODES.append(code)
        leave(code)

    return noting
