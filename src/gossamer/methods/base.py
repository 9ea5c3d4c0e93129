"""The base of all methods: hyperparameters, a state, and one async loop per worker.

A method file reads like its paper's algorithm box. It does everything through `Context`.
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Self

from pydantic import ConfigDict, Field, model_validator

from gossamer.comm.codec import PLAIN, check_codec, codec_of, is_lossy, is_sparse
from gossamer.comm.codec.partial.formats import has_partial_form
from gossamer.comm.coding import Encoding
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.manifest import Writing
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.graphs import MixingGraph, Weights
from gossamer.comm.mixing.topologies import Topology, mixing_graph
from gossamer.core.settings import Scope, Settings
from gossamer.decoupled.anchored_average import Anchored
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.errors import ConfigError
from gossamer.notices import notify_once
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica
from gossamer.training.scaling.step_factor import ScalingRule
from gossamer.training.settings import OWN_STEPS, Training, with_own_steps

SHARED: dict[str, Any] = {"shared": True}
"""Marks a hyperparameter that comparisons carry over from one method to the next."""

_HOW_TO_DECLARE = (
    "give the class the line `sends = gm.Sends(points=True)` if it sends parameters, or `sends = "
    "gm.Sends()` if it sends changes or gradients, without an annotation"
)

SITE_VECTORS = 5  # the flat vector, anchor, momentum, scratch, and payloads


@dataclass(frozen=True, slots=True)
class Sends:
    """The payloads of a method that a codec encodes.

    A method that has the line `sends = Sends(...)` accepts the setting `codec`, and its averages
    and mixes apply it. `Sends()` is for changes or gradients that are mixed by gossip.

    Args:
        points: the parameters themselves are sent, so the codec must not sparsify.
        averages: what is decoded is adopted by all, or merged by a syncer, so that an error can be
            fed back.
        codec_down: the codec of what syncers send to workers.
        across: what syncers send to each other is encoded in place of what workers send.
        differences: the method's mixes of parameters have an `origin`, so it needs no warning.
        keeps_error: workers add each payload's rounding error to their later ones themselves.
        keeps_error_down: syncers do the same.
        fits_links: payloads may shrink to fit slow links, if the codec has a partial form.
    """

    points: bool = False
    averages: bool = False
    codec_down: str = PLAIN
    across: bool = False
    differences: bool = False
    keeps_error: bool = False
    keeps_error_down: bool = False
    fits_links: bool = False


class Method(Settings):
    """A training method with its hyperparameters: the base class of all methods.

    A subclass gives the loop `run`, which each worker executes once from the first round (or the
    round it resumes or joins at) to the last, and how its state starts, if it has one. Its `name`
    is the class's own unless it sets one. To accept a `codec` it sets `sends`.
    """

    model_config = ConfigDict(ignored_types=(Sends,))  # `sends = Sends()` needs no annotation

    name: ClassVar[str]
    since_later: ClassVar[tuple[str, ...]] = ("norm_ratio_max", "update_guard")
    is_elastic: ClassVar[bool] = False  # the built-in loop works with members of any index

    inner_steps: Annotated[int, Scope.CHANGEABLE] = Field(
        100,
        ge=1,
        description="H, number of inner steps in a round",
        json_schema_extra=SHARED,
    )
    codec: Annotated[str, Scope.CHANGEABLE] = Field(
        PLAIN,
        description='compression of the data that is sent, such as "bf16", "int8" or "topk:0.01" '
        '(the largest 1 % of the values); "none": no compression; "auto" (decoupled_diloco): '
        "as few bits as the other settings allow",
        json_schema_extra=SHARED,
    )
    error_feedback: Annotated[bool | None, Scope.CHANGEABLE] = Field(
        None,
        description="add the compression error to the data that is sent next; if unset: "
        "only with topk; needs a small outer_momentum",
    )

    update_guard: Annotated[bool | None, Scope.CHANGEABLE] = Field(
        None,
        description="a worker drops an update that is ten times as large as its recent ones and "
        "its peers'; if unset: true",
        json_schema_extra=SHARED,
    )
    norm_ratio_max: Annotated[float | None, Scope.CHANGEABLE] = Field(
        None,
        gt=1,
        description="protection from diverged workers: averages scale a contribution down to at "
        "most this many times the median norm, and workers whose norms differ by more do not "
        "exchange; if unset: no limit",
        examples=[10.0],
        json_schema_extra=SHARED,
    )

    @model_validator(mode="after")
    def _norms_can_be_bounded(self) -> Method:
        if self.norm_ratio_max is not None and not self.bounds_norms:
            raise ValueError(
                f"norm_ratio_max: {self.name} has neither averages nor pairs in which it could "
                f"bound anything; leave it out"
            )
        return self

    @model_validator(mode="after")
    def _codec_fits(self) -> Method:
        if self.codec_in_use == "auto":
            raise ValueError('codec: only decoupled_diloco takes "auto"; name one, such as "int8"')
        check_codec(self.codec_in_use)
        if not isinstance(self.sends, Sends | None):
            raise ValueError(f"sends: {_HOW_TO_DECLARE}; got a {type(self.sends).__name__}")
        if self.sends is not None:
            check_codec(self.sends.codec_down)
        if self.codec == PLAIN:
            if self.error_feedback and (self.sends or Sends()).codec_down == PLAIN:
                raise ValueError("error_feedback: needs a codec, as nothing is lost without one")
            return self
        if self.sends is None and not self.is_built_in:
            raise ValueError(
                f"codec: {self.name} does not declare what it sends, so {self.codec!r} cannot be "
                f'applied; set "none", or {_HOW_TO_DECLARE}'
            )
        if self.sends is None:
            raise ValueError(
                f"codec: {self.name} sends nothing that could be encoded, and {self.codec!r} would "
                f'be ignored; leave it out, or set "none"'
            )
        if self.sends.points and self.sparsifies:
            raise ValueError(
                f"codec: {self.codec!r} leaves values out, and {self.name} sends parameters "
                f"themselves, of which the small ones would never be mixed; take a codec that "
                f'keeps all values, such as "int8"'
            )
        if self.error_feedback and not self.sends.averages:
            raise ValueError(
                f"error_feedback: with {self.name} what a payload loses stays with its worker, or "
                f"is the method's own business; leave it out"
            )
        return self

    @property
    def sends(self) -> Sends | None:
        """Return which payloads a codec encodes; None: none."""
        return None

    @property
    def codec_in_use(self) -> str:
        """Return `codec`, or the codec that "auto" stands for; `sends` has that of syncers."""
        return self.codec

    @property
    def is_built_in(self) -> bool:
        """Return whether the class is one of Gossamer's, and not a user's own."""
        return type(self).__module__.startswith("gossamer.")

    @property
    def has_own_loop(self) -> bool:
        """Return whether `run` is a user's own, and not inherited from one of Gossamer's."""
        return not type(self).run.__module__.startswith("gossamer.")

    @property
    def bounds_norms(self) -> bool:
        """Return whether the method's mixes apply `norm_ratio_max`."""
        return not self.num_syncers

    @property
    def guards_updates(self) -> bool:
        """Return whether workers drop their outliers; see `gossamer.runtime.guard`."""
        return self.update_guard is not False

    def identity(self) -> dict[str, Any]:
        """Return the method and its settings as JSON: what processes and checkpoints must share.

        Settings `since_later` are there only where they are used, so that older runs keep their
        hashes.
        """
        fields = type(self).model_fields
        unused = {name for name in self.since_later if getattr(self, name) == fields[name].default}
        return {"name": self.name, **self.model_dump(mode="json", exclude=unused)}

    def standing_for(self, layout: ParameterLayout, num_values: float) -> Method:
        """Return the method for a simulated model that stands for one of `num_values`."""
        return self

    def encoding(self, state: MethodState) -> Encoding:
        """Return the encoding of payloads for a process that starts or resumes from `state`."""
        sends = self.sends or Sends()
        codec = self.codec_in_use
        keeps_residuals = self._feeds_back(codec) and sends.averages
        residuals = state.residuals if keeps_residuals else None
        across = PLAIN
        if sends.across:
            across = codec
            codec = PLAIN
        return Encoding(
            codec,
            sends.codec_down,
            across,
            residuals,
            # Syncers that hold copies would have different errors after a crash.
            feeds_back_down=self._feeds_back(sends.codec_down) and not sends.across,
            has_points=self._compresses_points,
            needs_origin=self.compresses and self.gossips_points,
            keeps_error=sends.keeps_error,
            keeps_error_down=sends.keeps_error_down,
            has_partial_merges=self.has_partial_merges,
        )

    @property
    def has_partial_merges(self) -> bool:
        """True if slow links get low-rank factors; see `gossamer.decoupled.merging.sizes`."""
        return (self.sends or Sends()).fits_links and has_partial_form(self.codec_in_use)

    @property
    def _compresses_points(self) -> bool:
        sends = self.sends or Sends()
        return (self.compresses and sends.points) or is_lossy(sends.codec_down)

    def _feeds_back(self, codec: str) -> bool:
        wanted = is_sparse(codec) if self.error_feedback is None else self.error_feedback
        return wanted and codec != PLAIN

    @property
    def gossips_points(self) -> bool:
        """Return whether parameters are mixed with a few peers; see `gossamer.comm.common`."""
        return self.sends is not None and self.sends.points

    def codec_risk(self) -> str | None:
        """Return a warning if a codec may lose what is learned, with a codec that is safe."""
        sends = self.sends or Sends()
        if sends.across and is_sparse(sends.codec_down):
            return (
                f"codec_down = {sends.codec_down!r}: syncers that divide the learners lose the "
                f'values that it leaves out. "int8" and "none" are safe'
            )
        encoding = self.encoding(MethodState())
        is_kept = encoding.keeps_error or encoding.keeps_error_down or self.error_feedback
        if sends.averages and not is_kept and "ternary" in self.codec + sends.codec_down:
            return (
                'the codec "ternary" rounds away a part of each update, which only the default '
                'rule of decoupled_diloco sends later, and not with these settings. "int8" is safe'
            )
        if not self.compresses or not self.gossips_points:
            return None
        if self.has_own_loop and not sends.differences:
            return (
                f"codec = {self.codec!r} may round away small updates of {self.name}, which sends "
                f'parameters. codec = "none" is safe. Or pass `origin=ctx.encoding.origin` to its '
                f"gossip of parameters, and declare `gm.Sends(points=True, differences=True)`"
            )
        if codec_of(self.codec).num_bytes(1024) < 1024:
            return (
                f"codec = {self.codec!r}: the gossip of {self.name} encodes how far the parameters "
                f"have moved in the whole run, so with fewer than 8 bits the workers of a long run "
                f'stay apart. "int8" is safe'
            )
        return None

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "name" not in vars(cls):
            cls.name = cls.__name__

    def init(self, replica: Replica) -> MethodState:
        """Return the state before the first round; its tensors do not alias the replica's."""
        return MethodState()

    @abstractmethod
    async def run(self, ctx: Context, state: MethodState) -> None:
        """Run one worker: a loop over `ctx.rounds(state)`."""

    @property
    def num_syncers(self) -> int:
        """Return the number of syncers, servers that merge the workers' results; mostly 0."""
        return 0

    def places_beside(self, num_workers: int) -> tuple[tuple[int, int], ...]:
        """Return the pairs of a worker and the syncer at its site, if there are any."""
        return ()

    def merges_often(self, num_workers: int) -> bool:
        """Return whether merges come by `merge_interval`, once `outer` is resolved."""
        return False

    @property
    def spreads_syncers(self) -> bool:
        """Return whether syncer i runs at site i, and is the only one with its fragments."""
        return False

    @property
    def moves_fragments(self) -> bool:
        """Return whether the coordinator divides the fragments among the syncers that run.

        Syncers beyond the number of workers are then spare ones, for sites that are added.
        """
        return False

    def check_syncer_sites(self, num_workers: int) -> None:
        """Raise `ConfigError` if there are too few sites for the syncers that run at them."""
        is_at_sites = self.spreads_syncers or self.places_beside(num_workers)
        if is_at_sites and self.num_syncers > num_workers and not self.moves_fragments:
            raise ConfigError(
                f"method.syncers: at most {num_workers}, one at each site; got {self.num_syncers}"
            )

    @property
    def takes_newcomers(self) -> bool:
        """Return whether workers can join a run that was not planned with them."""
        return self.fixes_workers() is None

    def fixes_workers(self) -> str | None:
        """Return the method or setting that keeps unplanned workers out; None if they can join."""
        return None if self.is_elastic and not self.has_own_loop else self.name

    def check_growth(self, planned: int, most: int) -> None:
        """Raise `ConfigError` unless a run of `planned` workers can grow to `most`."""
        if most > planned and not self.takes_newcomers:
            raise ConfigError(
                f"a run with {self.fixes_workers() or self.name} cannot grow from {planned} to "
                f"{most} workers; plan it with all of them (train.workers), or take diloco, "
                f"factored_gossip, gasloc, local_mixvr or decoupled_diloco with their defaults"
            )

    @property
    def ends_by_tokens(self) -> bool:
        """Return whether `train.tokens` can end a run, whatever steps each worker has done."""
        return self.takes_newcomers and not self.is_elastic  # a user's method may set only that

    @property
    def weighs_by_batch(self) -> bool:
        """Return whether updates are averaged by `train.batch_sizes`, which gossip ignores."""
        return self.workers_agree or (self.sends is not None and self.sends.averages)

    @property
    def weighs_by_samples(self) -> bool:
        """Return whether merges weight workers by the tokens or samples that their steps report."""
        return False

    @property
    def takes_data_weights(self) -> bool:
        """Return whether the method gives each worker's data its `Context.data_weights`."""
        return False

    def init_syncer(self, replica: Replica, num_workers: int) -> MethodState:
        """Return a syncer's state before the first round; `replica` has the start values."""
        raise ConfigError(f"{type(self).__name__} has no syncer")

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        """Run one syncer's endless loop; `ctx.checkpoint(state)` makes its merges durable."""
        raise ConfigError(f"{type(self).__name__} has no syncer")

    def lent_fragments(self, layout: ParameterLayout) -> tuple[Fragment, ...]:
        """Return the fragments in which syncers lend their weights to learners, if they do."""
        return ()

    def starts_from_syncers(self, num_workers: int) -> bool:
        """Return whether a joiner can start from those weights at any step."""
        return False

    def logs_updates(self, num_workers: int) -> bool:
        """Return whether its processes keep an update log, from which others catch up."""
        has_copies = (self.sends or Sends()).across
        return self.starts_from_syncers(num_workers) and self._compresses_points and not has_copies

    def syncer_share(self, layout: ParameterLayout, index: int) -> SyncerShare | None:
        """Return all that syncer `index` needs of the model; None: it needs a whole replica.

        With a share, a syncer's process holds no replica: `init_syncer` gets zeros of the share's
        length, and the start values are then written to the state's `point`. Simulations and
        replays keep whole vectors.
        """
        return None

    def syncer_parts(
        self, state: MethodState, layout: ParameterLayout
    ) -> dict[str, tuple[slice, ...]]:
        """Return the slices that merges change separately, by names that change with the values.

        A syncer's checkpoint then writes only what is new. Empty: each merge changes everything.
        """
        return {}

    def temporary_vectors(self, num_workers: int) -> float:
        """Return about how many vectors [P] a simulated worker needs in a round, beside its state.

        The memory estimate counts them. Mostly they are what it sends, and what it receives.
        """
        return 3.5 if self.makes_own_steps else 2

    @property
    def site_vectors(self) -> float:
        """Return about how many vectors [P] a program's site needs beside its model."""
        return SITE_VECTORS

    @property
    def payload_vectors_max(self) -> int:
        """Return the size, in vectors [P], above which a process refuses a peer's payload."""
        return 2 if self.num_syncers else 1  # syncers send values with their momentum

    def is_asynchronous(self, num_workers: int) -> bool:
        """Return whether workers step at their own pace, until `Replica.rounds_passed` rises."""
        return False

    def unmerged_steps(self, state: MethodState) -> int:
        """Return a worker's newest steps that would be lost with it, at a boundary."""
        return 0

    def anchored(
        self, state: MethodState, layout: ParameterLayout, num_workers: int
    ) -> Anchored | None:
        """Return what the final model needs of a state; None if that is the replicas' mean."""
        return None

    def reaches_all(self, num_members: int) -> bool:
        """Return whether all members have a part of each one's update by the end of its round."""
        return True

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        """Raise `ConfigError` where these hyperparameters do not fit the model or the run."""

    def validate_training(self, training: Training) -> None:
        """Raise `ConfigError` where these hyperparameters do not fit the recipe's [train]."""

    def needs_numerics(self) -> str | None:
        """Return the reason why this method cannot run without numerics; None where it can."""
        return None

    @property
    def makes_own_steps(self) -> bool:
        """Return whether the method makes its own steps from `Context.gradients`.

        Of the recipe's [train] it then uses the learning rate and its schedule. There is no inner
        optimizer, momentum, weight decay or clipping, and settings of them are refused.
        """
        return False

    @property
    def scales_steps(self) -> bool:
        """Return whether inner steps get the factor of `gossamer.training.scaling.step_factor`."""
        return False

    @property
    def always_scales(self) -> bool:
        """Return whether rates without headroom get that factor too, as they fall."""
        return False

    @property
    def scaling_rule(self) -> ScalingRule:
        """Return the learning-rate scaling that the workers apply."""
        return ScalingRule(is_on=self.scales_steps, always=self.always_scales)

    @property
    def divides_batch(self) -> bool:
        """Return whether `train.global_batch` is "auto" where it is unset, and not "grow"."""
        return self.scales_steps

    def with_batch_divisor(self, divisor: int) -> Self:
        """Return the method for sites that take `divisor` steps on one batch of their program."""
        return self

    @property
    def applies_gradients(self) -> bool:
        """Return whether the method mixes between a gradient and the inner optimizer's step."""
        return False

    @property
    def moments_are_shared(self) -> bool:
        """Return whether all workers have the same optimizer state, which a joiner must copy."""
        return False

    @property
    def workers_agree(self) -> bool:
        """Return whether all workers hold the same model after the last round, whatever fails.

        If not, a run with `gm.join` ends with an all-reduce.
        """
        return False

    @property
    def compresses(self) -> bool:
        """Return whether the codec sends fewer bits than fp32 has."""
        return is_lossy(self.codec_in_use)

    @property
    def sparsifies(self) -> bool:
        """Return whether the codec leaves values out."""
        return is_sparse(self.codec_in_use)

    @property
    def rounded_for_joiners(self) -> dict[str, Writing]:
        """Return the tensors that a joiner gets with fewer bits, as patterns of their names.

        Those are the ones that differ between workers: optimizer state, and with a codec the outer
        momentum where workers mix without ever agreeing.
        """
        own: dict[str, Writing] = {}
        if not self.moments_are_shared:
            own["moments.*"] = "log8" if self.compresses else "bf16"
        only_mixes = self.sends and self.sends.points and not self.sends.averages
        if self.compresses and only_mixes:
            own |= {"state.momentum": "bf16"}
        return own


def training_of(method: Method, training: Training) -> Training:
    """Return the training settings that apply with `method`.

    For a method that makes its own steps the defaults of the inner optimizer, weight decay and
    clipping give way to none at all. Raises `ConfigError` where one of them was set to more, or
    where the method's hyperparameters do not fit.
    """
    method.validate_training(training)
    if training.tokens is not None and not method.ends_by_tokens:
        raise ConfigError(
            f"train.tokens: {method.name} ends after rounds that each of its workers does; set "
            f"train.rounds. Only decoupled_diloco ends by the tokens of all"
        )
    training.check_data_weights()
    if training.data_weights is not None and not method.takes_data_weights:
        raise ConfigError(
            f"train.data_weights: {method.name} cannot weight the workers' data; leave it out, or "
            f"take diloco, factored_gossip, gasloc, local_mixvr or decoupled_diloco"
        )
    if not method.makes_own_steps:
        return training
    for name, plain in OWN_STEPS.items():
        value = getattr(training, name)
        if name in training.model_fields_set and value != plain:
            raise ConfigError(
                f"train.{name}: {value!r} would be ignored: {method.name} makes its steps itself, "
                f"with no inner optimizer, weight decay or clipping; leave it out, or set {plain!r}"
            )
    return with_own_steps(training)


def outer_learning_rate(default: float = 0.7) -> Any:
    """Return the field of the outer learning rate, a hyperparameter that comparisons share."""
    return Field(
        default,
        gt=0,
        description="learning rate of the outer step (DiLoCo: 0.7)",
        json_schema_extra=SHARED,
    )


def outer_momentum(default: float = 0.9) -> Any:
    """Return the field of the outer momentum, a hyperparameter that comparisons share."""
    return Field(
        default,
        ge=0,
        lt=1,
        description="Nesterov momentum of the outer step (DiLoCo: 0.9)",
        json_schema_extra=SHARED,
    )


def state_of[S: MethodState](kind: type[S], state: MethodState) -> S:
    """Return `state` as the method's own type. Raises `ConfigError` if it is of another."""
    if not isinstance(state, kind):
        raise ConfigError(f"state of {type(state).__qualname__} given, {kind.__qualname__} needed")
    return state


def allow_unstable() -> Any:
    """Return the setting `allow_unstable`, for a method that checks whether its workers agree."""
    return Field(
        False,
        description="accept settings with which the workers' parameters drift apart; false: "
        "refuse them",
    )


def warn_of_weights(name: str, weights: str) -> None:
    """Warn of unit weights in a method that has no step size for mixing."""
    if weights == "laplacian":
        notify_once(
            "weights_do_not_average",
            f'{name} with weights = "laplacian" does not average: pairs swap their parameters, and '
            f'on denser graphs the workers drift apart; take "metropolis"',
        )


def graph_of(
    ctx: Context, round_: Round, topology: Topology, mix: int, weights: Weights = "metropolis"
) -> MixingGraph:
    """Return the graph among a round's members for the run's exchange with the index `mix`."""
    members = round_.members.workers
    return mixing_graph(topology, weights, seed=ctx.seed, round_index=mix, members=members)
