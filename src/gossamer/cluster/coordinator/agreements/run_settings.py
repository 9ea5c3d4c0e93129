"""The settings that a coordinator gives to programs and syncers, so that they repeat none.

They are data only. A method's name is looked up among the built-in ones, and never imported.
The method comes as its user wrote it, so `outer = "auto"` and the defaults of a stored run are
resolved as in a process that was given the same method.
"""

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.settings import USER_TASK, CoordinatorSettings
from gossamer.errors import ConfigError
from gossamer.methods import METHODS
from gossamer.methods.base import Method
from gossamer.runtime.default_syncers import may_spread, with_spares, with_spread_syncers
from gossamer.runtime.membership.protocol import RunSettings


def settings_to_share(settings: CoordinatorSettings) -> RunSettings:
    """Return a coordinator's answer to a request for the run's settings."""
    configuration = settings.configuration
    given = settings.given_method
    train = configuration.get("train", {})
    weights = train.get("data_weights")
    stored = dict(configuration.get("method", {}))
    name = stored.pop("name", "")
    values = stored if given is None else given.model_dump(mode="json")
    # A user's class may have the name of a built-in one.
    is_built_in = given is None or type(given) is METHODS.get(name)
    moves_fragments = settings.method is not None and settings.method.moves_fragments
    return RunSettings(
        has_recipe=configuration.get("task") != USER_TASK,
        method_name=name,
        method=values if is_built_in else None,
        outer=settings.outer,
        workers=settings.workers,
        rounds=settings.rounds or 0,
        has_given_rounds=settings.has_given_rounds,
        tokens=train.get("tokens"),
        batch_sizes=tuple(train.get("batch_sizes") or ()) or None,
        global_batch=train.get("global_batch"),
        batch_divisor=settings.batch_divisor,
        data_weights=tuple(weights) if isinstance(weights, list) else weights,
        seed=configuration.get("seed", 0),
        deadline_s=settings.deadline,
        keepalive_s=settings.keepalive_s,
        rejoin_moments=configuration.get("rejoin_moments", "donor"),
        state_on=settings.state_on,
        sharing_syncers=settings.syncers if moves_fragments else 0,
    )


async def fetch_settings(
    address: str, credentials: Credentials | None, proxy: str | None
) -> RunSettings:
    """Return the settings of the coordinator at `address`. Waits and raises as `Client.join`."""
    client = Client(address, credentials=credentials, proxy=proxy)
    try:
        return await client.settings()
    finally:
        await client.close()


def with_syncers_of(settings: RunSettings, method: Method) -> Method:
    """Return a program's own method with the run's syncers, which its user may never have set."""
    named = method.num_syncers
    # A range, as `cluster.max_workers` may have limited the spare ones.
    lacks_spares = method.moves_fragments and named < settings.sharing_syncers <= with_spares(named)
    if lacks_spares or (settings.sharing_syncers and may_spread(method)):
        return with_spread_syncers(method, settings.sharing_syncers)
    return method


def method_of(settings: RunSettings, *, option: str) -> Method:
    """Return the run's method. Raises `ConfigError` unless it is a built-in one.

    Args:
        option: the flag by which the user gives a method, for the message.
    """
    kind = METHODS.get(settings.method_name)
    if kind is None or settings.method is None:
        raise ConfigError(
            f"the run's method {settings.method_name!r} is not a built-in one, and code is never "
            f"taken from the coordinator; pass it with `{option}`"
        )
    try:
        return kind(**settings.method)
    except ConfigError as error:
        raise ConfigError(
            f"the run's method {kind.name} cannot be built from its settings ({error}); install "
            f"the coordinator's version of gossamer, or pass it with `{option}`"
        ) from None
