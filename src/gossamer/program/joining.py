"""Lets your own training program join a distributed run, with any model, optimizer and loop.

run = gm.join(model=model, optimizer=optimizer)
loader, scheduler = run.prepare(loader, scheduler)
for epoch in run.epochs(3):
    for batch in loader:
        ...
        optimizer.step()
        run.step(loss)
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.outcome import supervise_program
from gossamer.cluster.process.base import Events, silent
from gossamer.core.debug_log import start_debug_log
from gossamer.core.process import grpc_environment
from gossamer.core.process.loader_signals import shield_loaders
from gossamer.methods.base import Method
from gossamer.program.alone import AloneRun
from gossamer.program.ending.finished_runs import check_launched
from gossamer.program.engine.evaluation import Evaluate, check_evaluate
from gossamer.program.engine.setup import Optimizers, Predict, Schedulers
from gossamer.program.events import ListenerThread
from gossamer.program.options import (
    Options,
    check_given_address,
    check_method,
    check_projects,
    checked_interval,
    checked_link,
    default_group,
    environment_of,
    method_of_run,
    trains_alone,
)
from gossamer.program.projections.bounds import ProjectArgument, checked_project
from gossamer.program.ranks.process_group import site_of
from gossamer.program.ranks.site import Site
from gossamer.program.run import Run
from gossamer.program.site.site_run import SiteRun, leave_abandoned
from gossamer.program.state.models import Models
from gossamer.program.state.parameters import MasterWeights
from gossamer.program.state.user_state import Stateful
from gossamer.program.state.zero_engines import group_of
from gossamer.runtime.membership.settings import Interval, StateOn
from gossamer.runtime.membership.spec import Moments

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


def join(
    address: str | None = None,
    *,
    method: Method | None = None,
    model: Models | None = None,
    optimizer: Optimizers = None,
    scheduler: Schedulers = None,
    state: Mapping[str, Stateful] | None = None,
    ema: object = None,
    master_weights: MasterWeights | None = None,
    project: ProjectArgument = None,
    predict: Predict | None = None,
    evaluate: Evaluate | None = None,
    site: ProcessGroup | None = None,
    seed: int | None = None,
    worker: int | None = None,
    listen: str | None = None,
    advertise: str | None = None,
    data_port: int | None = None,
    certificates: Path | str | None = None,
    folder: Path | str | None = None,
    rate: float | str | None = None,
    checkpoint_every: Interval | None = None,
    rejoin_moments: Moments | None = None,
    batch_sizes: Sequence[int] | None = None,
    events: Events = silent,
    state_on: StateOn = "auto",
    proxy: str | None = None,
) -> Run:
    """Join a distributed run from your own training loop, and return its `Run`.

    Without a launcher or an address the program trains alone.

    Start the program with `gossamer launch` or `gossamer start`. All workers must build the same
    model, with the same frozen weights; this is checked. All begin with the first worker's
    parameters. Give the training loader to `Run.prepare`, loop over `Run.epochs` or `Run.steps`,
    and call `Run.step` after each step of the optimizer.

    `method`, `seed`, `batch_sizes` and `rejoin_moments` default to the coordinator's values, and
    must match them if given. Without `method` this call waits for the coordinator.

    A worker that joins late or returns copies the parameters and the scheduler's state from a
    syncer or another worker; `rejoin_moments` decides about its optimizer's state.

    Some methods, such as `local_mixvr`, replace `optimizer.step()` with `run.step(closure)`, and
    take only the learning rate from the optimizer. Step the scheduler after that call.

    If a worker does no step within the run's deadline (a timeout), the other workers continue
    without it. They do wait for work between two epochs, and for work that `Run.busy` announces.

    Several processes that train one model together (`fully_shard`, DistributedDataParallel) are one
    worker, called a site: each passes its process group as `site=`, and makes the same calls at the
    same steps. Other sites may have another number of processes, or distribute the model in another
    way.

    Args:
        address: HOST:PORT of the coordinator. Leave it out in a program that `gossamer launch`
            or `gossamer start` runs: the address comes from the environment, and so do `worker`,
            `listen`, `data_port`, `certificates` and `folder` unless they are given.
        method: the training method. Needed only for one that you have written, as no code is taken
            from the coordinator.
        model: updated in place. Its trainable parameters become views of one flat vector if they
            are fp32 on the CPU; otherwise they are copied from and to it for exchanges. The model
            may be moved or cast later, but names and shapes of its parameters must not change.
            Until the run is entered it may be empty, on the meta device, or left to `Run.use`.
            Several models go in a dict or list. Parameters that the optimizers train outside the
            model are exchanged too. A DeepSpeed engine brings its `optimizer`, `scheduler` and
            `site`.
        optimizer: one or several. The run warns if the sites' learning rates differ.
        scheduler: one or several learning-rate schedulers that count the run's steps. Give
            schedulers that are written for training without Gossamer to `Run.prepare` instead.
        state: objects with `state_dict` and `load_state_dict` by name, such as a GradScaler. They
            are saved per rank, and never taken from another site. The coordinator keeps a copy of
            up to 128 KiB, for a site that loses its disk, unless the site has its own data.
        ema: a moving average of the weights with `state_dict` and `load_state_dict`, or a dict or
            list of them. It is checkpointed, copied to workers that join later, and ends equal at
            all sites.
        master_weights: function that returns the optimizer's own copies of the parameters by name,
            if it has such copies (Apex, Transformer Engine, Megatron). `Run.step` raises an error
            if this is needed and missing.
        project: function that takes the model, or nothing, and brings the weights within their
            bounds in place, as a clamp does. `Run.step` calls it after each step and each merge, on
            each rank and without gradients. False: there are no bounds. None: look for them in the
            loop.
        predict: function that returns the model's logits on a fixed batch, for methods that compare
            predictions, and for the Jensen-Shannon (JS) distance between the workers' predictions.
        evaluate: function that takes the model and returns its held-out `(loss_sum, count)`, the
            mean, or a dict of either with "loss" and other metrics; see `Run.held_out`. `Run.step`
            calls it every `measure.every` rounds and at the end, on each rank, in `eval` mode and
            without gradients. The other workers wait for up to an hour.
        site: process group that trains the model. Each of its processes keeps and exchanges a part
            of the model. Rank 0 communicates with the coordinator, and calls `events`. Default:
            all processes of torchrun, if the worker's index comes from the environment.
        seed: the run's seed, for the method's random choices.
        worker: index of this worker; None: the one in the certificate, or any free one.
        listen: HOST:PORT where this worker listens; port 0 takes a free one. Default: loopback,
            so that it uses only outbound connections.
        advertise: address at which other workers reach this one; default: the one listened on.
        data_port: port for large payloads; default: any free one. The ranks of a site that share a
            machine take this one and the next. Give the port of `listen` to use a single port.
        certificates: folder with this worker's certificate; None on loopback only.
        folder: folder for checkpoints and results; None: none are written. With a URL, such as
            "s3://bucket/run", files are written to runs/s3/bucket/run and copied to the URL, from
            which a new machine continues. The trained model is in worker-NNN/model, in the form
            that `from_pretrained` loads. To replace it with weights that the program sets after
            its loop, call `Run.keep_model`.
        rate: bandwidth of this worker's link, such as "100Mbit/s" or bytes per second. The worker
            sends no faster, and divides it evenly between its peers; None: no limit.
        checkpoint_every: rounds or time between checkpoints; 0: only at a stop; None: the run's.
        rejoin_moments: optimizer state of a worker that joins or returns: "donor" copies it from
            the worker that sends the weights, "reset" clears it, and "keep" takes it from this
            worker's own checkpoint; None: `faults.rejoin_moments`.
        batch_sizes: size of each worker's batches, if slower workers get smaller ones; averages
            give them less weight then. The same as the coordinator's `--set train.batch_sizes=...`.
        events: function that is called in another thread with events: rounds, joins and losses
            of workers, and the end. Its errors are logged.
        state_on: where the flat vector and the method's state are kept: on the model's "device",
            which is faster, or in "host" memory. "auto": on the host in the first round, and then
            on the device if they take at most a quarter of the memory that the steps have left.
        proxy: URL of an HTTP proxy for addresses that cannot be reached directly,
            "http://HOST:PORT".

    Raises `ConfigError` for a method that needs the gradient of each step, for an invalid `rate`,
    and for a scheduler without its optimizer.
    """
    given = dict(locals())
    supervise_program()
    check_evaluate(evaluate)
    if trains_alone(address, worker):
        return _alone(given)
    shield_loaders()
    listener = _begin_reporting(events)
    if method is not None:
        check_method(method, master_weights, rejoin_moments)
    _check_locations(address, certificates, folder)
    address, environment = environment_of(address)
    options = Options(
        address=address,
        seed=seed,
        worker=environment.worker if worker is None else worker,
        certificates=environment.certificates if certificates is None else Path(certificates),
        folder=environment.folder_for(folder),
        **checked_link(given, environment),
        checkpoint_every=checked_interval(checkpoint_every),
        state_on=state_on,
        rejoin_moments=rejoin_moments,
        batch_sizes=None if batch_sizes is None else tuple(batch_sizes),
        events=listener,
        evaluate=evaluate,
        predict=predict,
        project=checked_project(project),
        master_weights=master_weights,
    )
    leave_abandoned(options.address)
    check_launched(model, options.address)
    site = site or group_of(model)
    if site is None and worker is None:
        site = default_group(environment)
    this_site = site_of(site)
    run = _site_run(method, options, this_site)
    run.use(model, optimizer=optimizer, scheduler=scheduler, state=state, ema=ema)
    if this_site.size > 1:  # reserving the index is a collective, and later only one rank may ask
        _ = run.worker
    return run


def _site_run(method: Method | None, options: Options, site: Site) -> Run:
    """Return a site's `Run`, with the coordinator's method unless the program has given one."""
    if method is None:
        method, options = method_of_run(options, site)
        check_method(method, options.master_weights, options.rejoin_moments)
    check_projects(method, options.project)
    return SiteRun(method, options, site)


def _alone(given: dict[str, Any]) -> AloneRun:
    """Return a `Run` that trains without a coordinator, from the arguments of `join`."""
    trained = {name: given.pop(name) for name in ("model", "optimizer", "scheduler", "ema")}
    settings = {name: given.pop(name) for name in ("evaluate", "site", "seed", "folder", "events")}
    settings["project"] = checked_project(given.pop("project"))
    defaults = join.__kwdefaults__ or {}
    unused = [name for name in defaults.keys() & given if given[name] != defaults[name]]
    alone = AloneRun(method=given["method"], unused=unused, **settings)
    alone.use(**trained)
    return alone


def _check_locations(
    address: str | None, certificates: Path | str | None, folder: Path | str | None
) -> None:
    """Raise `ConfigError` for an invalid address, or a URL that nothing can write to."""
    if address is not None:
        check_given_address(address, certificates)
    if folder is not None:
        Home.of(folder)


def _begin_reporting(events: Callable[[str, dict[str, Any]], None]) -> ListenerThread:
    """Start the debug log and the event thread, and route this thread's warnings to the latter."""
    start_debug_log()
    listener = ListenerThread(events)
    listener.notices.enter()
    _warn_of_crashing_forks()
    return listener


def _warn_of_crashing_forks() -> None:
    if grpc_environment.MAY_CRASH_FORKS:
        warnings.warn(
            "grpc was imported before gossamer, so processes that a data loader forks during the "
            "run may crash; import gossamer first, or set GRPC_ENABLE_FORK_SUPPORT=0",
            stacklevel=4,
        )
