"""Runs a user's program, and kills all its processes when it ends.

    python -m gossamer.launch.processes.reaper DIRECTORY PROGRAM [ARGUMENT ...]

The reaper exits as the program does. It kills the program when the other end of its stdin is
closed, which happens when the launcher asks for that or dies. Programs that start processes in
sessions of their own, as torchrun does, leave them running when they are killed; on Linux the
reaper inherits such processes, and kills them.

A signal goes to the processes that have joined the run, and to the program only when they have
saved and ended; see `cluster.signal_relay`.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from gossamer.cluster.signal_relay import RELAY_VARIABLE, SignalRelay
from gossamer.launch.processes.rank_launchers import signal_tasks

REFUSED = 2  # the exit code of a process that would be refused again
PAUSE_S = 0.01  # between two checks for processes that are being killed
WRAPPER_S = 1.0  # in which a wrapper may pass on the last output and exit code of joined processes

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36  # linux/prctl.h
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def main(directory: str, *words: str) -> int:
    """Run the program in the directory, and return its exit code."""
    with contextlib.closing(SignalRelay()) as relay:
        return _run(directory, words, relay)


def _run(directory: str, words: Sequence[str], relay: SignalRelay) -> int:
    control = _process_control()
    control(PR_SET_CHILD_SUBREAPER, 1)

    # The program inherits a signal that is ignored, as under `nohup`.
    ignored = [number for number in _SIGNALS if signal.getsignal(number) == signal.SIG_IGN]
    arrived = _signals_as_bytes()  # first, or one could end the reaper before its program

    def end_with_reaper() -> None:
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
        control(PR_SET_PDEATHSIG, signal.SIGTERM)

    try:
        child = subprocess.Popen(
            words,
            cwd=directory,
            env={**os.environ, RELAY_VARIABLE: relay.name},
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=end_with_reaper,  # noqa: PLW1509  (there are no threads yet)
        )
    except OSError as error:
        sys.stderr.write(f"error: cannot start {words[0]!r} in {directory}: {error}\n")
        return REFUSED

    def pass_on(number: int) -> None:
        has_joined = bool(relay.joined)
        relay.send(number)
        await_joined()
        if has_joined:
            time.sleep(WRAPPER_S)
        is_srun = Path(words[0]).name == "srun"
        if child.returncode is None and not (is_srun and signal_tasks(child.pid, number)):
            _send(child.pid, number)

    def take_signals() -> None:
        while True:
            (number,) = os.read(arrived, 1)
            if number in _SIGNALS:
                _in_thread(pass_on, number)

    def await_joined() -> None:
        while relay.joined and launcher.is_alive():
            time.sleep(PAUSE_S)

    launcher = threading.Thread(target=_wait_for_launcher, args=(child.pid,), daemon=True)
    launcher.start()
    _in_thread(take_signals)
    _in_thread(relay.serve)
    code = child.wait()
    time.sleep(PAUSE_S)  # a signal that has ended the program may be on its way here too
    if not relay.sent and code in (-signal.SIGTERM, 128 + signal.SIGTERM):
        relay.send(signal.SIGTERM)  # a scheduler signals all processes, a wrapper perhaps first
    if relay.sent:
        await_joined()
    while rest := _kill_descendants(child.pid):
        _reap(rest)
        time.sleep(PAUSE_S)
    return code


def _signals_as_bytes() -> int:
    """Unblock `_SIGNALS`, and return a pipe to which each writes its number when it arrives.

    `sigwait` would miss one that goes to another thread, such as one of `sitecustomize`.
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for number in _SIGNALS:
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    return reader


def _in_thread(call: Callable[..., None], *arguments: int) -> None:
    threading.Thread(target=call, args=arguments, daemon=True).start()


def _process_control() -> Callable[[int, int], object]:
    """Return Linux's `prctl`; elsewhere a function that does nothing."""
    if sys.platform != "linux":
        return lambda option, value: None
    control = ctypes.CDLL(None).prctl
    control.argtypes = [ctypes.c_int, ctypes.c_ulong]
    return lambda option, value: control(option, int(value))


def _wait_for_launcher(child: int) -> None:
    while os.read(0, 4096):
        pass
    _kill_descendants(child)


def _kill_descendants(child: int) -> list[int]:
    """Kill all that this process has started, directly or not; return those that were there."""
    if sys.platform != "linux":
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        return []
    found = descendants(os.getpid())
    for pid in found:
        _send(pid, signal.SIGKILL)
    return found


def descendants(root: int) -> list[int]:
    """Return the processes below `root` on Linux, the nearest first."""
    children: dict[int, list[int]] = {}
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has ended in this moment
            _, _, rest = status.read_text(errors="replace").rpartition(")")
            children.setdefault(int(rest.split()[1]), []).append(int(status.parent.name))
    found = [root]
    for pid in found:
        found += children.get(pid, [])
    return found[1:]


def _reap(pids: Sequence[int]) -> None:
    """Collect the exit status of those processes that are children of this one."""
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def _exit_like(code: int) -> None:
    """Exit as a process with this exit code did: with the code, or by the same signal."""
    if code < 0:  # by a signal, which the launcher shall see
        if code != -signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    _exit_like(main(*sys.argv[1:]))
