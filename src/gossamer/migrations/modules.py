"""Modules and names that have moved, which can still be imported as they were released."""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from gossamer.notices import notify_once

_PREFIX = "gossamer."
_DISSOLVED = "gossamer.members"  # a package of which all modules have moved
MOVED = {
    "checkpoint_folders": "utils.checkpoint_folders",
    "cluster.addresses": "cluster.net.addresses",
    "cluster.admission": "cluster.coordinator.admission",
    "cluster.book": "cluster.storage.totals",
    "cluster.certs": "cluster.net.certs",
    "cluster.checkpoint": "cluster.storage.checkpoint",
    "cluster.clock": "cluster.coordinator.clock",
    "cluster.connections": "cluster.net.channels",
    "cluster.control": "cluster.coordinator.client",
    "cluster.coordinator.state_copies": "cluster.storage.state_copies",
    "cluster.handshake": "cluster.net.tls_diagnosis",
    "cluster.inbox": "cluster.transport.inbox",
    "cluster.join.closure": "program.engine.closure",
    "cluster.join.commands": "program.ranks.commands",
    "cluster.join.copies": "program.state.copies",
    "cluster.join.evaluation": "program.engine.evaluation",
    "cluster.join.generators": "program.state.generators",
    "cluster.join.handoff": "program.engine.handoff",
    "cluster.join.hangs": "program.watchdog.hangs",
    "cluster.join.heartbeats": "program.watchdog.heartbeats",
    "cluster.join.hyperparameters": "program.schedule.hyperparameters",
    "cluster.join.kept_state": "program.state.kept_state",
    "cluster.join.loop_rates": "program.schedule.loop_rates",
    "cluster.join.master_weights": "program.state.master_weights",
    "cluster.join.optimizer": "program.state.optimizer",
    "cluster.join.parameters": "program.state.parameters",
    "cluster.join.process_group": "program.ranks.process_group",
    "cluster.join.rate_checks": "program.schedule.rate_checks",
    "cluster.join.run_length": "program.schedule.run_length",
    "cluster.join.schedule_pacing": "program.schedule.schedule_pacing",
    "cluster.join.scheduler_kinds": "program.schedule.scheduler_kinds",
    "cluster.join.schedules": "program.schedule.schedules",
    "cluster.join.signals": "program.watchdog.signals",
    "cluster.join.site": "program.ranks.site",
    "cluster.join.state_device": "program.state.state_device",
    "cluster.join.step_check": "program.engine.step_check",
    "cluster.join.tensor_parallel": "program.ranks.tensor_parallel",
    "cluster.join.user_state": "program.state.user_state",
    "cluster.journal": "cluster.storage.journal",
    "cluster.keeper": "launch.reaper",
    "cluster.launch": "launch.supervisor",
    "cluster.letters": "cluster.transport.letters",
    "cluster.limits": "cluster.transport.limits",
    "cluster.link_speed": "cluster.probe",
    "cluster.listener_thread": "program.events",
    "cluster.on_ray": "launch.ray_backend",
    "cluster.outbox": "cluster.transport.sender",
    "cluster.overwrites": "program.state.master_weights",
    "cluster.own_model": "program.engine.engine",
    "cluster.own_optimizer": "program.state.optimizer",
    "cluster.own_signals": "program.watchdog.signals",
    "cluster.own_values": "program.state.parameters",
    "cluster.own_work": "program.job",
    "cluster.pacing": "cluster.transport.pacing",
    "cluster.placement": "cluster.environment",
    "cluster.process.final_model": "cluster.process.final_exchanges",
    "cluster.process.keeping": "cluster.process.retention",
    "cluster.process_memory": "utils.host_memory",
    "cluster.programs": "launch.programs",
    "cluster.receiving": "cluster.transport.receiver",
    "cluster.reservations": "cluster.coordinator.reservations",
    "cluster.results": "cluster.storage.results",
    "cluster.route": "cluster.transport.route",
    "cluster.site": "program.ranks.site",
    "cluster.site_errors": "program.ranks.site",
    "cluster.site_group": "program.ranks.process_group",
    "cluster.store": "cluster.coordinator.store",
    "cluster.syncer": "cluster.process.syncer",
    "cluster.tape": "cluster.storage.tape",
    "cluster.tensor_file": "cluster.storage.tensor_file",
    "cluster.trainer": "cluster.process.trainer",
    "cluster.transport.throughput": "utils.throughput",
    "cluster.turns": "program.engine.handoff",
    "cluster.url_copy": "cluster.storage.remote",
    "cluster.wait_notes": "cluster.process.wait_log",
    "cluster.wire": "cluster.transport.wire",
    "cluster.worker": "cluster.process.worker",
    "collector": "utils.gc_tuning",
    "comm.donation": "runtime.state_transfer",
    "comm.letterbox": "runtime.letterbox",
    "comm.letters": "comm.syncers.letters",
    "comm.mailbox": "runtime.mailbox",
    "comm.quorum": "comm.syncers.timing.quorum",
    "comm.reports": "comm.syncers.timing.reports",
    "comm.shards": "comm.syncers.shards",
    "comm.shared_rounds": "comm.syncers.token_budget",
    "comm.syncers.answers": "comm.syncers.vectors.answers",
    "comm.syncers.background": "comm.syncers.learners.background",
    "comm.syncers.block_merge": "comm.syncers.vectors.block_merge",
    "comm.syncers.buffer_merges": "comm.syncers.learners.buffer_merges",
    "comm.syncers.catch_up": "comm.syncers.timing.catch_up",
    "comm.syncers.default_learner": "comm.syncers.learners.default_learner",
    "comm.syncers.downlink": "comm.syncers.updates.downlink",
    "comm.syncers.extrapolation": "merging.former_extrapolation",
    "comm.syncers.former_merge_policy": "comm.syncers.timing.former_merge_policy",
    "comm.syncers.former_outer_step": "merging.former_outer_step",
    "comm.syncers.fragment_record": "comm.syncers.updates.fragment_record",
    "comm.syncers.learner": "comm.syncers.learners.learner",
    "comm.syncers.link_estimates": "comm.syncers.learners.link_estimates",
    "comm.syncers.merge_policy": "comm.syncers.timing.merge_policy",
    "comm.syncers.merge_watch": "comm.syncers.learners.merge_watch",
    "comm.syncers.outage": "comm.syncers.learners.outage",
    "comm.syncers.outer_step": "merging.outer_step",
    "comm.syncers.overlap": "comm.syncers.serving.overlap",
    "comm.syncers.paper_learner": "comm.syncers.learners.paper_learner",
    "comm.syncers.partial_merge": "comm.syncers.vectors.partial_merge",
    "comm.syncers.pending_weights": "comm.syncers.storage.pending_weights",
    "comm.syncers.precision": "merging.rounding",
    "comm.syncers.quorum": "comm.syncers.timing.quorum",
    "comm.syncers.recovery": "comm.syncers.updates.recovery",
    "comm.syncers.relearning": "merging.relearning",
    "comm.syncers.reports": "comm.syncers.timing.reports",
    "comm.syncers.restoring": "comm.syncers.updates.restoring",
    "comm.syncers.share": "comm.syncers.storage.share",
    "comm.syncers.syncer": "comm.syncers.serving.syncer",
    "comm.syncers.tile_ranks": "comm.syncers.vectors.tile_ranks",
    "comm.syncers.update_log": "comm.syncers.storage.update_log",
    "comm.transport": "runtime.transport",
    "commands.finished_run": "launch.finished_run",
    "config": "recipe.loading",
    "files": "utils.files",
    "fingerprint": "utils.fingerprint",
    "integrations.data": "program.trainer_data",
    "integrations.trainer_run": "program.trainer_run",
    "measure.blocks": "training.blocks",
    "measure.probes": "training.probes",
    "membership.history_fields": "membership.sent_events",
    "members.activity": "runtime.progress",
    "members.context": "runtime.context",
    "members.course": "runtime.interfaces",
    "members.dismissal": "membership.drain",
    "members.donor": "runtime.donor",
    "members.log": "membership.member_log",
    "members.membership": "membership.state_machine",
    "members.messages": "membership.protocol",
    "members.overview": "membership.views",
    "members.participant": "runtime.participant",
    "members.peers": "runtime.peers",
    "members.places": "membership.records",
    "members.plan": "membership.spec",
    "members.ports": "runtime.interfaces",
    "members.progress": "runtime.progress",
    "members.saved": "membership.persistence",
    "members.seats": "membership.records",
    "members.standstill": "membership.eviction",
    "members.worker": "runtime.worker",
    "methods.a2cid2": "methods.rivals.a2cid2",
    "methods.ad_psgd": "methods.rivals.ad_psgd",
    "methods.anytime_sgd": "methods.rivals.anytime_sgd",
    "methods.async_diloco": "methods.rivals.async_diloco",
    "methods.dsgd": "methods.rivals.dsgd",
    "methods.eager_diloco": "methods.rivals.eager_diloco",
    "methods.fedac": "methods.rivals.fedac",
    "methods.local_momentum": "methods.rivals.local_momentum",
    "methods.minibatch_asgd": "methods.rivals.minibatch_asgd",
    "methods.minibatch_sgd": "methods.rivals.minibatch_sgd",
    "methods.noloco": "methods.rivals.noloco",
    "methods.sgp": "methods.rivals.sgp",
    "methods.slowcal_sgd": "methods.rivals.slowcal_sgd",
    "methods.slowmo": "methods.rivals.slowmo",
    "methods.storm": "methods.rivals.storm",
    "mixing.final_model": "mixing.anchored_average",
    "mixing.interval": "merging.interval",
    "outer.interval_rule": "merging.outer_step",
    "overrides": "recipe.overrides",
    "preparing": "recipe.validation",
    "recipe_reference": "recipe.reference",
    "references": "utils.class_loading",
    "replay.course": "replay.replayer",
    "runtime.final_model": "runtime.model_agreement",
    "seeding": "utils.seeding",
    "shell": "utils.shell",
    "sim.bandwidth": "reproduce.bandwidth",
    "sim.carrier": "sim.network.transport",
    "sim.chaos": "sim.faults.chaos",
    "sim.contexts": "sim.context",
    "sim.cuts": "sim.boundaries",
    "sim.fault_plan": "sim.faults.schedule",
    "sim.flow": "sim.network.flow",
    "sim.frames": "utils.dataframes",
    "sim.goodput": "reproduce.goodput",
    "sim.letters": "sim.network.letters",
    "sim.lifetime": "sim.run_state",
    "sim.office": "sim.coordinator",
    "sim.places": "sim.run_state",
    "sim.post": "sim.network.messages",
    "sim.shapes": "reproduce.shapes",
    "sim.sharing": "sim.network.sharing",
    "sim.timeline": "sim.faults.timeline",
    "text_files": "utils.text_files",
    "training.causal_lm": "tasks.causal_lm",
    "training.causal_settings": "tasks.causal_lm",
    "training.convex": "tasks.convex",
    "training.convex_settings": "tasks.convex_settings",
    "training.corpus": "tasks.data.corpus",
    "training.decoders": "tasks.models.decoders",
    "training.finite_sums": "tasks.finite_sums",
    "training.idx": "tasks.data.image_files",
    "training.image_files": "tasks.data.image_files",
    "training.image_models": "tasks.models.vision",
    "training.image_settings": "tasks.images",
    "training.images": "tasks.images",
    "training.llama": "tasks.models.llama",
    "training.memory": "runtime.memory",
    "training.module": "training.devices",
    "training.partition": "tasks.data.partition",
    "training.problems": "tasks.toy",
    "training.sequences": "tasks.data.sequences",
    "training.task_settings": "tasks.settings",
    "training.tasks": "tasks.registry",
    "training.text": "tasks.text",
    "training.token_files": "tasks.data.token_files",
    "training.tokenizer": "tasks.data.tokenizer",
    "migrations.notices": "notices",
    "units": "utils.units",
    "worlds": "recipe.runtime_support",
}
_MOVED_PACKAGES = {"cluster.join": "program"}  # with all that is in them
# By the present name of the module that had them.
RENAMED = {
    "program.engine.handoff:Asked": "program.engine.handoff:EngineRequest",
    "program.watchdog.hangs:Position": "program.watchdog.hangs:StackSample",
    "program.run:join": "program.joining:join",
    "cluster.process.position:Course": "cluster.process.position:DataPlan",
    "cluster.progress_lines:Position": "cluster.progress_lines:ProgressPoint",
    "cluster.transport.pacing:Turn": "cluster.transport.pacing:WriteTurn",
    "merging.interval:merge_cost_s": "mixing.costs:merge_cost_s",
    "order.messages:Wish": "order.messages:DataRequest",
    "runtime.remedies:Exchange": "runtime.remedies:RoundSeconds",
}
_NOW_PACKAGES = {
    "program.engine": "program.engine.engine",
    "program.watchdog": "program.watchdog.watchdog",
}


def former_names(module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module that is in `RENAMED`, or has become a package."""
    path = module.removeprefix(_PREFIX)

    def find(name: str) -> Any:
        if path in _NOW_PACKAGES:
            return getattr(importlib.import_module(_PREFIX + _NOW_PACKAGES[path]), name)
        if (now := RENAMED.get(f"{path}:{name}")) is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        home, _, name = now.partition(":")
        return getattr(importlib.import_module(_PREFIX + home), name)

    return find


def _present_name(name: str) -> str | None:
    """Return the name that a module has now; None if it has not moved."""
    if not name.startswith(_PREFIX):
        return None
    path = name.removeprefix(_PREFIX)
    if path in MOVED:
        return _PREFIX + MOVED[path]
    for old, new in _MOVED_PACKAGES.items():
        if path == old or path.startswith(f"{old}."):
            now = _PREFIX + new + path.removeprefix(old)
            return now if importlib.util.find_spec(now) else None
    return None


class _MovedModules:
    """Finds the modules that have moved."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name == _DISSOLVED:
            return ModuleSpec(name, None, is_package=True)
        if _present_name(name) is not None:
            return ModuleSpec(name, _Alias())
        return None


class _Alias(Loader):
    """Makes the old name a second name of the same module."""

    def exec_module(self, module: ModuleType) -> None:
        now = _present_name(module.__name__)
        assert now is not None
        sys.modules[module.__name__] = importlib.import_module(now)
        notify_once("old_name", f"{module.__name__} is now {now}", severity="info")


def keep_old_paths() -> None:
    """Let the modules that have moved be imported from where they were."""
    # First, as the other finders would take a folder of left-over compiled files for a package.
    sys.meta_path.insert(0, _MovedModules())
