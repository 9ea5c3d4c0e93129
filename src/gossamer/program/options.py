"""Checks the arguments of `gm.join`, so that a mistake is reported before training starts.

Arguments that are left out come from the launcher's environment variables or from the coordinator.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch.distributed as dist

from gossamer.cluster.coordinator.agreements.run_settings import method_of
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.environment import PREFIX, WorkerEnvironment, sign_of_launcher
from gossamer.cluster.net.addresses import checked_data_port, join_address
from gossamer.cluster.net.certs import own_credentials
from gossamer.cluster.net.link_options import LinkOptions, known_rate
from gossamer.cluster.net.proxy import checked_proxy
from gossamer.cluster.outcome import is_launched, is_supervised
from gossamer.core.units import parse_duration
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.program.engine.evaluation import Evaluate
from gossamer.program.engine.setup import Predict
from gossamer.program.events import ListenerThread
from gossamer.program.projections.bounds import ProjectSetting
from gossamer.program.ranks.site import Site
from gossamer.program.state.parameters import MasterWeights
from gossamer.runtime.membership.protocol import LONGEST_BUSY_S, RunSettings
from gossamer.runtime.membership.settings import Interval, StateOn, parse_interval
from gossamer.runtime.membership.spec import Moments, SharedSettings
from gossamer.runtime.message_base import Message
from gossamer.training.settings import Training

NEEDS_ADDRESS = (
    "address: give the coordinator's HOST:PORT, or start this program by `gossamer launch` or "
    "`gossamer start`"
)


@dataclass(frozen=True, kw_only=True)
class Options(LinkOptions):
    """The validated arguments of `join`; a run-wide setting that is None is the coordinator's."""

    address: str
    seed: int | None
    worker: int | None
    listen: str
    certificates: Path | None
    folder: Path | str | None
    checkpoint_every: Interval | None
    rejoin_moments: Moments | None
    batch_sizes: tuple[int, ...] | None
    events: ListenerThread
    evaluate: Evaluate | None
    predict: Predict | None = None
    project: ProjectSetting = None
    master_weights: MasterWeights | None = None
    state_on: StateOn = "auto"

    def within(self, run: RunSettings) -> Options:
        """Return these options, with a `state_on` of "auto" replaced by the run's setting."""
        if self.state_on != "auto":
            return self
        return replace(self, state_on=run.state_on)

    def training(self, run: RunSettings) -> Training:
        """Return the run's `Training` settings, with the program's batch sizes if it gave any."""
        sizes = run.batch_sizes if self.batch_sizes is None else self.batch_sizes
        if sizes != self.batch_sizes:
            notify(
                "batch_sizes",
                f"averages weight the workers by batches of {sizes}; your program has to set its "
                f"batch size in proportion to `run.batch_sizes[run.worker]` itself",
                severity="info",
            )
        return Training(
            workers=run.workers,
            rounds=run.rounds,
            tokens=run.tokens,
            batch_sizes=sizes,
            global_batch=run.global_batch,
            data_weights=run.data_weights,
        )

    def shared_settings(self, run: RunSettings) -> SharedSettings:
        """Return the settings that all workers must share, for the coordinator to compare.

        A value that the program has given takes the place of the run's.
        """
        return SharedSettings(
            seed=run.seed if self.seed is None else self.seed,
            deadline_s=run.deadline_s,
            keepalive_s=run.keepalive_s,
            rejoin_moments=self.rejoin_moments or run.rejoin_moments,
            needs_donor=self.rejoin_moments == "donor",
        )


def trains_alone(address: str | None, worker: int | None) -> bool:
    """Return True if the program has no coordinator's address, and so trains by itself.

    A `worker` index above 0 rules that out. Raises `ConfigError` if a launcher has started the
    program, but the variable with the address has not reached it.
    """
    if address is not None or os.environ.get(f"{PREFIX}COORDINATOR"):
        return False
    if sign := sign_of_launcher(os.environ):
        raise ConfigError(
            f"address: {sign}, but {PREFIX}COORDINATOR has no value, so this program cannot join, "
            f"and does not train alone; let its wrapper (sudo, env, srun, a container) pass on all "
            f"{PREFIX}* variables, or start each node of `deepspeed` by itself, with --no_ssh"
        )
    return not worker


def environment_of(address: str | None) -> tuple[str, WorkerEnvironment]:
    """Return the coordinator's address and the launcher's settings for this worker.

    If `address` is given, the launcher's environment variables are ignored.
    """
    if address is None:
        environment = WorkerEnvironment.of(os.environ)
    else:
        environment = WorkerEnvironment(address)
    if environment.coordinator is None:
        raise ConfigError(NEEDS_ADDRESS)
    return environment.coordinator, environment


def checked_link(given: Mapping[str, Any], environment: WorkerEnvironment) -> dict[str, Any]:
    """Return the validated network options: those given to `join`, or else the launcher's.

    The keys are the fields of `LinkOptions`. Raises `ConfigError` for an invalid value.
    """
    link = environment.link_options()
    link |= {name: given[name] for name in link if given[name] not in (None, "")}
    listen = link["listen"] or join_address(environment.host or "127.0.0.1", 0)
    return link | {
        "listen": listen,
        "data_port": checked_data_port(link["data_port"], listen, link["advertise"]),
        "proxy": checked_proxy(link["proxy"]),
        "rate": known_rate(link["rate"]),
    }


def check_given_address(address: str, certificates: Path | str | None) -> None:
    """Check an explicit coordinator address against the one that a launcher has set.

    A program that names an address gets none of the launcher's settings. So this warns if the
    addresses differ, and raises `ConfigError` if they match but the certificates would be missing.
    """
    launcher_address = os.environ.get(f"{PREFIX}COORDINATOR")
    advice = "leave the address out, as in `gm.join(model=model)`"
    if launcher_address and launcher_address != address:
        notify(
            "other_coordinator",
            f"this program joins {address}, but was started for {launcher_address}; {advice}",
        )
    elif launcher_address and certificates is None and os.environ.get(f"{PREFIX}CERTIFICATES"):
        raise ConfigError(
            f"address: with {address!r} given, `gm.join` does not get this site's certificates, "
            f"index and folder from the command that has started it; {advice}"
        )


def default_group(environment: WorkerEnvironment) -> dist.ProcessGroup | None:
    """Return the world process group if torchrun's processes form one worker; otherwise None.

    Raises `ConfigError` if those processes have not initialised their process group yet.
    """
    is_one_worker = environment.worker is not None and "RANK" in os.environ
    if is_one_worker and dist.is_available() and dist.is_initialized():
        return dist.group.WORLD
    environment.check_alone(os.environ)
    return None


def method_of_run(options: Options, site: Site) -> tuple[Method, Options]:
    """Fetch the run's training method from the coordinator.

    Returns the method, and `options` with the run's `state_on`. Raises `ConfigError` or
    `RunFailed`.
    """
    settings = ask_coordinator(options, site, Client.settings, RunSettings)
    check_takes_programs(settings, options.address)
    return method_of(settings, option="gm.join(method=...)"), options.within(settings)


def checked_interval(given: Interval | None) -> Interval | None:
    """Parse `checkpoint_every` as rounds or a duration. Raises `ConfigError` if it is invalid."""
    try:
        return None if given is None else parse_interval(given)
    except ValueError as error:
        raise ConfigError(f"checkpoint_every: {error}") from None


def ask_coordinator[M: Message](
    options: Options, site: Site, ask: Callable[[Client], Coroutine[Any, Any, M]], kind: type[M]
) -> M:
    """Send a request to the coordinator from rank 0, and return the answer on all ranks.

    There is no timeout. The request runs in another thread, as a notebook's thread already has an
    event loop.
    """
    abandoned = threading.Event()  # or Ctrl-C would have to wait for the coordinator too

    async def fetch() -> M:
        _, credentials = own_credentials(options.certificates, options.worker)
        client = Client(options.address, credentials=credentials, proxy=options.proxy)
        task = asyncio.create_task(ask(client))
        while not task.done() and not abandoned.is_set():
            await asyncio.wait([task], timeout=0.1)
        task.cancel()
        await client.close()
        return await task

    def answer() -> dict[str, Any]:
        done, _ = wait(requests, site.sign_every_s)
        if not done:
            return {}
        return done.pop().result().model_dump(mode="json")

    with ThreadPoolExecutor(1, "gossamer", options.events.notices.enter) as thread:
        try:
            requests = []
            if site.is_leader:
                requests.append(thread.submit(asyncio.run, fetch()))
            fields = site.broadcast(answer)
            while not fields:
                fields = site.broadcast(answer)
            return kind.model_validate(fields, strict=False)
        finally:
            abandoned.set()


def check_takes_programs(settings: RunSettings, address: str) -> None:
    """Raise `ConfigError` if the run trains a TOML recipe, which `gm.join` cannot take part in."""
    if settings.has_recipe:
        raise ConfigError(
            f"the run at {address} trains a recipe, so `gm.join` cannot take part; start a worker "
            f"with that recipe, or make a run with --workers and no recipe in its place"
        )


def check_method(method: Method, master_weights: object, rejoin_moments: Moments | None) -> None:
    """Raise `ConfigError` for a method that cannot run around a user's training loop."""
    if method.moments_are_shared:
        raise ConfigError(
            f"{method.name} averages the gradients of each step, which stay in your training loop; "
            f"use local_sgd with inner_steps = 1, which averages the parameters after each step"
        )
    if method.applies_gradients:
        raise ConfigError(
            f"{method.name} mixes between a gradient and the optimizer's step, which are both in "
            f'your training loop; use a recipe, or dsgd with order = "adapt_then_combine"'
        )
    if method.makes_own_steps:
        _check_own_steps(method, master_weights, rejoin_moments or "donor")


def check_projects(method: Method, project: ProjectSetting) -> None:
    """Raise `ConfigError` if the method's steps would ignore a `project=` function."""
    if project and method.makes_own_steps:
        raise ConfigError(
            f"project: {method.name} makes the steps itself, and keeps no bounds; choose another "
            f"method, or leave `project=` out"
        )


def _check_own_steps(method: Method, master_weights: object, rejoin_moments: Moments) -> None:
    """Raise `ConfigError` for optimizer-state options if the method replaces `optimizer.step()`."""
    if master_weights is not None or rejoin_moments != "donor":
        if master_weights is None:
            name = "rejoin_moments"
            where = ", also at the coordinator"
        else:
            name = "master_weights"
            where = ""
        raise ConfigError(
            f"{name}: {method.name} makes the steps itself, so the optimizer has no state; leave "
            f"`{name}=` out{where}"
        )


def allowance_s(at_most: float | str) -> float:
    """Parse the `at_most` duration of `Run.busy` to seconds. Raises `ConfigError` if invalid."""
    try:
        seconds = parse_duration(at_most)
    except ValueError as error:
        raise ConfigError(f"at_most: {error}") from None
    if not 0 < seconds <= LONGEST_BUSY_S:
        raise ConfigError(
            f"at_most: must be more than 0 and at most {LONGEST_BUSY_S:g} s (a day); got "
            f"{at_most!r}"
        )
    return seconds


def run_is_over(folder: Path | str | None) -> str:
    """Return the message that tells the user that `folder` already holds a finished run."""
    is_from_launcher = folder and folder == WorkerEnvironment.of(os.environ).folder
    option = "--out" if is_from_launcher else "`folder=`"
    is_started = is_supervised() and not is_launched()
    advice = "the coordinator --new-run" if is_started else f"another {option}"
    return (
        f"the run is over, and nothing is left to train: its last round is in {str(folder)!r}; "
        f"for a new run give {advice}"
    )
