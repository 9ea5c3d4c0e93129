"""What all tests share: one thread, no GPU, an activated environment, and a warm Python.

Tiny tensors gain nothing from more threads, and CI machines are shared. With its `bin` on the PATH
the commands that are printed begin with `gossamer` (`test_shell.py` has the other cases).
"""

import asyncio
import gc
import inspect
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

# Read on import, here and in the tests' programs. Threads that spin take the other tests' cores.
os.environ.update(OMP_WAIT_POLICY="PASSIVE", OMP_NUM_THREADS="1")

import pytest
import torch
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from torch.utils._python_dispatch import (
    TorchDispatchMode,
    _get_current_dispatch_mode_stack,
    is_in_torch_dispatch_mode,
)

from gossamer.comm.codec import kernels
from gossamer.core.process.gc_tuning import YOUNG_MAX
from gossamer.notices import StderrHandler, _current, notify_once
from harnesses import tiers
from harnesses import warm_python as warm
from harnesses.notices import Notices, noticed
from harnesses.process_marks import ProcessMarks
from harnesses.worker_count import worker_count

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the same bits on every machine; see benchmarks/gpu.py
gc.disable()  # until the tests are collected: what is imported stays
torch.set_num_threads(1)
# Otherwise each process of a loader imports PyTorch anew, and some tests start dozens.
multiprocessing.set_forkserver_preload(["gossamer.program.run", "torch._dynamo"])
_LONG_AND_LATE = (
    "tests/launch/test_on_ray.py",
    "tests/launch/test_over_ssh.py",
    "tests/program/test_zero_weights.py",
    "tests/releases/test_stored_runs.py",
    "tests/scenarios/",
    "tests/sim/test_world_",
    "tests/training/test_devices.py",
)
BOUND_S = 200.0  # for a test that is a coroutine
_ADMIN = ["/usr/sbin", "/sbin"]  # `ip` and `tc`, which shape links; a bare PATH lacks them
os.environ["PATH"] = os.pathsep.join(
    [str(Path(sys.executable).parent), os.environ["PATH"], *_ADMIN]
)
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # by `nohup`; programs would inherit that
    signal.signal(signal.SIGHUP, lambda *_: None)
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # by a shell's `&`; tests send Ctrl-C
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With pytest's handlers, `logging` looks set up, and notices would not be printed as for a user.
logging.getLogger("gossamer.notices").addHandler(StderrHandler())


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "see tests/harnesses/tiers.py; default: standard; ci for a PATH; full for a FILE::TEST"
    parser.addoption("--tier", choices=tiers.TIERS, help=text)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int | None:
    """Return the number of workers for `-n auto`, unless xdist's own variable gives it."""
    return None if os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS") else worker_count()


def pytest_configure(config: pytest.Config) -> None:
    """Watch for processes, and start the warm Python's server once for all of xdist's workers."""
    config.pluginmanager.register(ProcessMarks(config))
    # A busy machine is no failure, and examples are the same each time: one that a run finds by
    # chance would fail a change that has nothing to do with it.
    settings.register_profile(
        "steady", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow],
        max_examples=tiers.EXAMPLES[tiers.tier_of(config)],
    )  # fmt: skip
    settings.load_profile("steady")
    # Hypothesis would parse all imported sources for constants to try. That takes seconds, and the
    # examples would change with any edit, and with the tests that ran before.
    providers.is_local_module_file = lambda path: False
    if warm.FOLDER in os.environ:
        return
    folder = tempfile.TemporaryDirectory(prefix="warm-")
    os.environ["XDG_STATE_HOME"] = f"{folder.name}/state"  # for the keys of runs over SSH
    warm.install(Path(folder.name))
    server = subprocess.Popen(
        [sys.executable, warm.__file__, folder.name, "--serve"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    )  # fmt: skip
    assert server.stdin is not None and server.stdout is not None
    assert server.stdout.readline() == b"ready\n"
    os.environ[warm.FOLDER] = folder.name

    def stop() -> None:
        del os.environ[warm.FOLDER]
        server.stdin.close()
        server.stdout.close()
        server.wait()  # not for its output: a program that a test has left behind may hold that
        folder.cleanup()

    config.add_cleanup(stop)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tier's tests. Long files come first, so that no core is left alone with one."""
    kept = tiers.select(items, tiers.tier_of(config))
    config.hook.pytest_deselected(items=list(set(items) - set(kept)))
    items[:] = sorted(kept, key=lambda item: not item.nodeid.startswith(_LONG_AND_LATE))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine, in an event loop of its own."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    given = {
        name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters
    }
    asyncio.run(asyncio.wait_for(pyfuncitem.obj(**given), BOUND_S))
    return True


def pytest_collection_finish() -> None:
    """Leave torch's objects out of garbage collections, which take a fifth of a second else."""
    warm.spare_deepspeed_import()
    gc.freeze()
    gc.set_threshold(YOUNG_MAX)  # by which `light_collector` knows that there is nothing to do
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _imports_are_frozen() -> Iterator[None]:
    """Do the same with what a file's tests have imported, such as transformers and Bokeh."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _signal_handlers_are_restored() -> Iterator[None]:
    """Undo a test's handlers: they would get the signals that later tests send to this process."""
    handlers = {n: signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        if signal.getsignal(number) != handler:
            signal.signal(number, handler)


class _Forgetful(dict[object, object]):
    def __setitem__(self, key: object, value: object) -> None:
        pass


@pytest.fixture(autouse=True)
def _finished_runs_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a test's second `gm.join` stand for a restarted program, which remembers no run."""
    monkeypatch.setattr("gossamer.program.ending.finished_runs._finished", _Forgetful())


@pytest.fixture(autouse=True)
def _accumulation_is_by_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep Trainers in threads apart: with one shared state, each would skip the other's steps."""
    if (state := sys.modules.get("accelerate.state")) is not None:
        monkeypatch.setattr(state.GradientState, "_shared_state", state.ThreadLocalSharedDict())


@pytest.fixture(autouse=True)
def _dispatch_flags_are_cleared() -> None:
    """Clear PyTorch's global flags of dispatch modes, which modes in two threads can leave set.

    `torch.compile` would then compile a function in each of its calls under a later test's mode.
    """
    if not is_in_torch_dispatch_mode() or _get_current_dispatch_mode_stack():
        return
    with TorchDispatchMode() as mode:
        for restored in vars(mode).values():
            if isinstance(restored, deque):
                restored[-1] = False


@pytest.fixture(autouse=True)
def _loaders_are_patched_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let sites in threads share Lightning's patch of `DataLoader`, or they race to undo it."""
    connector = sys.modules.get("pytorch_lightning.trainer.connectors.data_connector")
    if connector is None:
        return
    patched = connector._replace_dunder_methods
    lock = threading.Lock()
    users: Counter[type] = Counter()
    patches: defaultdict[type, ExitStack] = defaultdict(ExitStack)

    @contextmanager
    def shared(base: type, *arguments: object) -> Iterator[None]:
        with lock:
            if not users[base]:
                patches[base].enter_context(patched(base, *arguments))
            users[base] += 1
        try:
            yield  # without the lock, as a site waits for the others here
        finally:
            with lock:
                users[base] -= 1
                if not users[base]:
                    patches[base].close()

    monkeypatch.setattr(connector, "_replace_dunder_methods", shared)


@pytest.fixture(autouse=True)
def _engines_are_closed(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the engines that a test has abandoned: their hooks and RNGs belong to the process."""
    begun = set()
    if (module := sys.modules.get("gossamer.program.engine.engine")) is None:
        yield  # importing it would delay every run of the tests
        return
    begin, close = module.UserEngine.begin, module.UserEngine.close

    def noted_begin(engine: object) -> None:
        begun.add(engine)
        begin(engine)

    def noted_close(engine: object) -> None:
        begun.discard(engine)
        close(engine)

    monkeypatch.setattr(module.UserEngine, "begin", noted_begin)
    monkeypatch.setattr(module.UserEngine, "close", noted_close)
    yield
    for engine in list(begun):
        close(engine)


def pytest_runtest_setup() -> None:
    """Give a test the same weights and notices in every run, whatever ran before it."""
    torch.default_generator.manual_seed(0)
    _current.set(None)  # an earlier `gm.join` that was never entered would count the repeats
    notify_once.cache_clear()


def pytest_runtest_teardown() -> None:
    """Undo `run.threads` of a command that ran in this process: it would slow all later tests."""
    if torch.get_num_threads() != 1:
        torch.set_num_threads(1)
    kernels._has_large_model = False  # or later tests would not run the PyTorch forms


@pytest.fixture
def warm_python(monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make `sys.executable` and `gossamer` start at once in this test; see `warm_python.py`."""
    python = Path(warm.program())
    monkeypatch.setenv("PATH", os.pathsep.join([str(python.parent), os.environ["PATH"]]))
    monkeypatch.setattr(sys, "executable", str(python))
    return python


@pytest.fixture
def notices() -> Iterator[Notices]:
    """Collect the notices of this process during the test."""
    with noticed() as found:
        yield found
