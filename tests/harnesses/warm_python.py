"""A stand-in for Python that starts at once: it forks from a process that has imported torch.

    @pytest.mark.usefixtures("warm_python")
    def test_a_command() -> None:
        subprocess.run([sys.executable, "-m", "gossamer", "methods"], check=True)

With that fixture (of `conftest.py`), `sys.executable` and the `gossamer` on the PATH are stand-ins,
for the test, for its processes and for those that they start. A program behaves as in a new Python:
its arguments, folder, environment, files, signals and exit code are its own, and `kill -9` kills
it. Three things differ: `SIGSTOP` stops the stand-in alone; the modules that `_import_all` imports
are there already, with what they read from the environment; and the hash seed is the server's.
A launcher's `report.html` has no figures.

One server serves a whole session, xdist's workers included. It imports when it is first asked.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import marshal
import os
import select
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, NoReturn

STREAMS = (0, 1, 2)
COLD = sys.executable
FOLDER = "GOSSAMER_TESTS_WARM_PYTHON"  # in the environment: where the stand-ins are


def program() -> str:
    """Return the stand-in for `python`, or this one where no tests run (benchmarks)."""
    return str(Path(os.environ[FOLDER]) / "python") if FOLDER in os.environ else sys.executable


def install(folder: Path) -> None:
    """Write the stand-ins for `python` and `gossamer`; `serve` answers them."""
    words = f"exec '{COLD}' -I -S '{Path(__file__).with_name('warm_stand_in.py')}' '{folder}'"
    for name, more in (("python", ""), ("python3", ""), ("gossamer", " -m gossamer")):
        (folder / name).write_text(f'#!/bin/sh\n{words}{more} "$@"\n', encoding="utf-8")
        (folder / name).chmod(0o755)


@contextlib.contextmanager
def also_importing(*modules: str) -> Iterator[str]:
    """Yield a stand-in for `python` that has imported further modules, such as transformers."""
    with tempfile.TemporaryDirectory(prefix="warm-") as folder:
        install(Path(folder))
        command = [program(), __file__, folder, "--serve", *modules]
        offline = {**os.environ, "HF_HUB_OFFLINE": "1"}  # which is read on import
        with Popen(command, env=offline, stdin=PIPE, stdout=PIPE) as server:
            assert server.stdout is not None
            assert b"ready\n" in server.stdout  # an import may print lines before it
            yield f"{folder}/python"


def serve(folder: Path) -> dict[str, Any]:
    """Fork for each request, until stdin ends. Returns in the forked processes alone."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder / "server"))
        listener.listen(64)
        print("ready", flush=True)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the tests
        while listener in select.select([listener, sys.stdin], [], [])[0]:
            _reap()
            line, _ = listener.accept()
            _import_all()
            if os.fork() == 0:
                listener.close()
                return _keep(line)
            line.close()
    _reap()
    os._exit(0)


def _reap() -> None:
    """Take note of those that have ended, so that their time counts as the session's."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def spare_deepspeed_import() -> None:
    """Keep Accelerate from importing DeepSpeed, for seconds, to see whether a model is its engine.

    No model is one in a process that has not imported it.
    """
    from accelerate.utils import other

    other.is_deepspeed_available = lambda: "deepspeed" in sys.modules


def _import_all() -> None:
    """Import what the program's processes do, and what torch does when it is first used."""
    if "gossamer.cli" in sys.modules:
        return
    gc.disable()  # what is imported stays
    import pkgutil

    import torch
    import torch._dynamo  # which the first optimizer of a training loop imports

    import gossamer
    from gossamer.cluster.job import Job
    from gossamer.core.process.gc_tuning import YOUNG_MAX
    from gossamer.methods import DiLoCo
    from gossamer.tasks.text import TextTask
    from gossamer.tasks.toy import PureNoise
    from gossamer.training.settings import Training

    left_out = "gossamer.__main__", "gossamer.integrations", "gossamer.comm.codec.loops"
    for module in pkgutil.walk_packages(gossamer.__path__, "gossamer."):
        if module.name not in left_out:
            importlib.import_module(module.name)
    spare_deepspeed_import()
    torch.set_num_threads(1)
    engine = Job(DiLoCo(), PureNoise(), Training(workers=1, rounds=1)).build_engine()
    engine.train(engine.new_replicas(1)[1][0], 1)
    TextTask().read()  # both are kept, and take a quarter of a second in each process otherwise
    gossamer.cli.parser()
    gc.freeze()  # no forked process looks at all this again, or has pages of its own for it
    gc.set_threshold(YOUNG_MAX)  # as in `conftest.py`
    gc.enable()


def _keep(line: socket.socket) -> dict[str, Any]:
    """Fork the program, kill it if its stand-in dies, and tell its exit. Returns in the program."""
    _, handles, _, _ = socket.recv_fds(line, 1, len(STREAMS))
    reader = line.makefile("rb")
    request: dict[str, Any] = marshal.load(reader)
    pid = os.fork()
    if pid == 0:
        reader.close()
        line.close()
        _take_over(request, handles)
        return request

    def guard() -> None:
        with contextlib.suppress(ConnectionResetError):  # killed before it had read all
            reader.read(1)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    for handle in handles:
        os.close(handle)
    threading.Thread(target=guard, daemon=True).start()
    with contextlib.suppress(BrokenPipeError):  # killed already, and `guard` sees that
        line.sendall(f"{pid}\n".encode())
    _, status = os.waitpid(pid, 0)
    with contextlib.suppress(BrokenPipeError):
        line.sendall(f"{status}\n".encode())
    os._exit(0)


def _take_over(request: dict[str, Any], handles: list[int]) -> None:
    """Make this process the one that was asked for."""
    os.setsid()
    try:
        _enter_network_of(request["pid"])
    except FileNotFoundError:  # its stand-in has been killed already
        os._exit(1)
    for number in STREAMS:
        if number not in request["streams"]:
            os.close(number)
    for number, handle in zip(request["streams"], handles, strict=True):
        os.dup2(handle, number)
        os.close(handle)
    for name, number, mode in (("stdin", 0, "r"), ("stdout", 1, "w"), ("stderr", 2, "w")):
        stream = os.fdopen(number, mode, closefd=False) if number in request["streams"] else None
        if number == 2 and stream is not None:
            stream.reconfigure(line_buffering=True, errors="backslashreplace")
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    for number, is_ignored in request["is_ignored"].items():
        signal.signal(number, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
    if not request["is_ignored"][signal.SIGINT]:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])


def _enter_network_of(pid: int) -> None:
    """Enter the network namespace of a stand-in, if it has another."""
    own = Path("/proc/self/ns/net")
    theirs = Path(f"/proc/{pid}/ns/net")
    if own.exists() and not own.samefile(theirs):
        with theirs.open("rb") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


def run_program(folder: Path, arguments: list[str]) -> None:
    """Run what follows `python` on a command line: `-c CODE`, `-m MODULE` or a file."""
    import runpy
    import types

    import torch

    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    if arguments[0] in ("-u", "-P"):  # as the launchers of ranks and of hosts give them
        arguments = arguments[1:]
    elif arguments[0] == "-Pc":
        arguments = ["-c", *arguments[1:]]
    sys.executable, first = str(folder / "python"), arguments[0]
    own = str(Path(__file__).parent)
    given = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    sys.path[:] = [*given, *(path for path in sys.path if path != own and path not in given)]
    if any(Path(path, "sitecustomize.py").exists() for path in given):
        sys.modules.pop("sitecustomize", None)
        __import__("sitecustomize")
    if first == "-c":
        sys.argv = ["-c", *arguments[2:]]
        sys.path.insert(0, "")
        sys.modules["__main__"] = program = types.ModuleType("__main__")
        exec(compile(arguments[1], "<string>", "exec"), program.__dict__)
    elif first == "-m":
        sys.argv = arguments[1:]
        sys.path.insert(0, str(Path.cwd()))
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path.insert(0, str(Path(first).absolute().parent))
        runpy.run_path(first, run_name="__main__")


def end_as_python_does(program: Callable[[], None]) -> NoReturn:
    """Run it and exit, without the second that Python takes to take torch's objects apart."""
    code: Any = 0
    try:
        program()
    except SystemExit as asked:
        code = asked.code & 0xFF if isinstance(asked.code, int) else asked.code or 0
    except BaseException as error:  # noqa: BLE001 - Python itself does so at a program's end
        sys.last_value = error
        sys.excepthook(type(error), error, error.__traceback__)
        code = -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    if not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(BrokenPipeError):
            stream.flush()
    if code < 0:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(code & 0xFF)


if __name__ == "__main__":
    place = Path(sys.argv[1])
    gc.disable()
    for further in sys.argv[3:]:  # after "--serve"
        importlib.import_module(further)
    gc.freeze()
    gc.enable()
    request = serve(place)
    end_as_python_does(functools.partial(run_program, place, request["arguments"]))
