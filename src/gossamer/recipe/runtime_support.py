"""Settings that a runtime or a command cannot use: each is refused, or named in a note."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from gossamer.core.settings import Scope, Settings, keys_with
from gossamer.errors import ConfigError
from gossamer.runtime.membership.settings import FoundingSettings

if TYPE_CHECKING:
    from gossamer.recipe.loading import Recipe

# Settings of simulations that have no effect unless another one is given.
_NEEDS = {
    "network.failure_unit": "network.failure_probability",
    "timing.stall_time": "timing.stall_probability",
    "faults.mean_outage": "faults.outage_rate",
    "faults.mean_hang": "faults.hang_rate",
    "faults.mean_slow": "faults.slow_rate",
    "faults.slow_factor": "faults.slow_rate",
    "faults.mean_downtime": "faults.crash_rate",
}


def refuse_simulated(recipe: Recipe) -> None:
    """Raise `ConfigError` if a recipe for a cluster asks for what only the simulator does.

    Speeds of machines and links are allowed: `run.play` imitates them, or `unplayed` notes them.
    """
    if recipe.run.play and (named := _without(Scope.PLAYED, recipe, _machines(recipe))):
        raise ConfigError(
            f"run.play = true cannot imitate {_listed(named)} between real processes; leave it "
            f"out, or set run.play = false to run as fast as this machine can"
        )
    faults = keys_with(Scope.FAULT, type(recipe))
    named = [
        *(key for key in _given(recipe.network, "network") if key in faults),
        *(["[faults]"] if _without(Scope.REAL, recipe, _given(recipe.faults, "faults")) else []),
        *(["measure.inner_consensus"] if recipe.measure.inner_consensus else []),
        *_without(Scope.REAL, recipe, _given(recipe.run, "run")),
    ]
    if named:
        are = "is" if len(named) == 1 else "are"
        raise ConfigError(
            f"{_listed(named)} {are} for simulations, and would be ignored between real processes; "
            f'leave it out, or set run.world = "sim"'
        )
    if recipe.cluster.state_on != "auto":
        raise ConfigError(
            "cluster.state_on is for programs with `gm.join`: a recipe's workers keep their state "
            "on train.device; leave it out"
        )
    moments = recipe.faults.rejoin_moments
    if recipe.method.moments_are_shared and moments not in (None, "donor"):
        raise ConfigError(
            f"faults.rejoin_moments: {moments!r} would be ignored, as with {recipe.method.name} "
            f'all workers have the same optimizer state; leave it out, or "donor"'
        )


def unplayed(recipe: Recipe) -> str | None:
    """Return a note if a run on real machines ignores the recipe's speeds; or None."""
    named = [] if recipe.run.play else _machines(recipe)
    if not named:
        return None
    return (
        f"this run is as fast as the machines and links allow, and ignores {_listed(named)} "
        f"(run.play = true imitates network.bandwidth, network.latency and timing.step_time)"
    )


def unmeasured(recipe: Recipe) -> str | None:
    """Return a note of the measurements that processes started one by one lack; or None."""
    named = [f"measure.{key}" for key in ("samples", "workers") if getattr(recipe.measure, key)]
    if not named:
        return None
    return (
        f"this run ignores {_listed(named)}: only `gossamer launch` without --hosts has the "
        f"checkpoints of all workers in one folder. Each worker evaluates its own model"
    )


def unlaunched(recipe: Recipe) -> str | None:
    """Return a note if processes are started one by one, and nobody restarts them; or None."""
    if "cluster.restarts" not in _given(recipe.cluster, "cluster"):
        return None
    return "this run ignores cluster.restarts: only `gossamer launch` and `start` restart processes"


def of_the_coordinator(changes: Sequence[str]) -> str | None:
    """Return a note if a worker's or syncer's KEY=VALUE set what the coordinator decides."""
    decided = [f"cluster.{key}" for key in FoundingSettings.model_fields] + ["measure.every"]
    decided.remove("cluster.checkpoint_every")  # a worker may have its own
    named = [key for change in changes if (key := change.partition("=")[0].strip()) in decided]
    if not named:
        return None
    return f"this process ignores {_listed(named)}: the coordinator's settings apply"


def unsimulated(recipe: Recipe) -> str | None:
    """Return a note of the settings that a simulation of the recipe ignores; None: it has none."""
    sections = ("network", "timing", "faults", "run")
    given = [key for name in sections for key in _given(getattr(recipe, name), name)]
    real = _without(Scope.SIMULATED, recipe, _given(recipe.cluster, "cluster"))
    real += [key for key in given if key in ("run.play", "run.tape")]
    if isinstance(interval := recipe.run.checkpoint_every, str):
        real.append(f'checkpoint_every = "{interval}"')
    parts = [f"{_listed(real)} (for real processes)"] if real else []
    parts += [
        f"{key} (without {needed})"
        for key, needed in _NEEDS.items()
        if key in given and needed not in given
    ]
    if "network.relay" in given and not recipe.network.relayed_pairs():
        parts.append("network.relay (without network.outbound_only)")
    method = recipe.method
    has_own_moments = recipe.faults.rejoin_moments in ("reset", "keep")
    if has_own_moments and (method.moments_are_shared or method.makes_own_steps):
        parts.append(f"faults.rejoin_moments (workers of {method.name} have none of their own)")
    if recipe.run.numerics == "none" and (measured := _given(recipe.measure, "measure")):
        parts.append(f'{_listed(measured)} (with run.numerics = "none")')
    return f"this simulation ignores {'; '.join(parts)}" if parts else None


def _machines(recipe: Recipe) -> list[str]:
    """Return the keys given that say how fast machines and links are."""
    given = _given(recipe.network, "network") + _given(recipe.timing, "timing")
    return _without(Scope.REAL | Scope.FAULT, recipe, given)


def _without(scopes: Scope, recipe: Recipe, keys: Sequence[str]) -> list[str]:
    """Return those of the keys that have none of the scopes."""
    scoped = keys_with(scopes, type(recipe))
    return [key for key in keys if key not in scoped]


def _given(section: Settings, name: str) -> list[str]:
    """Return the dotted keys that differ from their defaults."""
    return [
        f"{name}.{key}"
        for key in type(section).model_fields
        if getattr(section, key) != _default(section, key)
    ]


def _default(section: Settings, key: str) -> object:
    return type(section).model_fields[key].get_default(call_default_factory=True)


def _listed(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
