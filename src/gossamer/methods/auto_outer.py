"""The setting `outer = "auto"`, and its resolution into an outer learning rate and momentum.

A run resolves it once, before its first round, into a method with two fixed values. Only those are
stored and compared. Where a run has values already, in a checkpoint or at its coordinator, "auto"
stands for them, so that more rounds, other workers or a later rule change nothing.

Where a user changes a preset or a recipe, `replaced_by` says whether "auto" or given values apply.
"""

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, Self, TypeGuard

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from gossamer.core.settings import Scope
from gossamer.methods.base import SHARED, Method, outer_learning_rate, outer_momentum
from gossamer.notices import notify_once
from gossamer.outer.rule import OuterValues, outer_rule, outer_values_in

_FAR = 2.5  # factor between effective rates from which a run is told of the rule's values
# Settings of a round and its gossip, which `merge_every = "auto"` may overrule.
_OF_ROUNDS = (
    "inner_steps", "topology", "local_steps", "mix1", "mix2", "mix1_weight", "mix2_subset",
    "mix_momentum", "js_threshold",
)  # fmt: skip


class OuterMethod(Method):
    """A method with an outer Nesterov step whose two values can be left to `outer = "auto"`."""

    since_later: ClassVar[tuple[str, ...]] = (*Method.since_later, "step_factor")

    outer: Literal["fixed", "auto"] = Field(
        "fixed",
        description='"auto": choose outer_learning_rate and outer_momentum from the numbers of '
        'workers, rounds and inner steps; "fixed": use them as written, or their defaults',
        json_schema_extra=SHARED,
    )
    outer_learning_rate: Annotated[float, Scope.CHANGEABLE] = outer_learning_rate()
    outer_momentum: Annotated[float, Scope.CHANGEABLE] = outer_momentum()
    step_factor: Annotated[Literal["off", "auto", "always"], Scope.CHANGEABLE] = Field(
        "off",
        description="learning-rate scaling, where workers divide a program's epochs, its batch or "
        'a recipe\'s `tokens`. "auto": raise the learning rate by up to the number of workers, '
        'as far as is safe; "always": also delay the decay of a learning rate that is too '
        'high for that, as in training from scratch, which "auto" does only with frequent merges; '
        '"off": use the learning rate as it is',
    )

    @property
    def scales_steps(self) -> bool:
        return self.step_factor != "off"

    @property
    def always_scales(self) -> bool:
        return self.step_factor == "always"

    @model_validator(mode="after")
    def _auto_has_no_values(self) -> Self:
        for name in OuterValues._fields:
            if self.outer == "auto" and name in self.model_fields_set:
                raise ValueError(
                    f'{name}: {getattr(self, name)} would be ignored, as outer = "auto" chooses '
                    f"it; leave one of the two out"
                )
        return self

    @model_serializer(mode="wrap")
    def _auto_or_values(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Write either "auto" or the two values, so that stored runs keep their layout."""
        unused = {"auto": OuterValues._fields, "fixed": ("outer",)}.get(self.outer, ())
        return {name: value for name, value in dump(self).items() if name not in unused}

    def outer_for(self, num_workers: int, num_rounds: int) -> OuterValues:
        """Return the values that "auto" chooses for a new run."""
        if self.sparsifies:  # values arrive rounds late, and momentum then diverges
            return OuterValues(1.0, 0.0)
        return outer_rule(num_workers, num_rounds, self.inner_steps)

    def outer_up_to(self, planned: int, most: int, num_rounds: int) -> OuterValues:
        """Return the values that "auto" chooses for a new run that may grow to `most` workers."""
        return self.outer_for(planned, num_rounds)


def replaced_by(given: Mapping[str, Any], table: Mapping[str, Any]) -> list[str]:
    """Return the settings of a preset, recipe or stored run that would overrule `given` ones."""
    has_values = not given.keys().isdisjoint(OuterValues._fields)
    replaced = []
    if given.get("outer") == "auto":
        replaced += [name for name in OuterValues._fields if name in table]
    elif has_values and table.get("outer") == "auto":
        replaced.append("outer")
    shapes_rounds = not given.keys().isdisjoint(_OF_ROUNDS)
    is_by_round = has_values or shapes_rounds or given.get("outer") == "fixed"
    if is_by_round and table.get("merge_every") == "auto" and "merge_every" not in given:
        replaced.append("merge_every")
    return replaced


def is_auto(method: Method) -> TypeGuard[OuterMethod]:
    """Return whether a method's outer values are still to be resolved."""
    return isinstance(method, OuterMethod) and method.outer == "auto"


def resolve_outer(
    method: Method,
    num_workers: int,
    num_rounds: int,
    kept: tuple[float, float] | None = None,
    *,
    most: int | None = None,
) -> Method:
    """Return `method` with values in place of "auto": the run's `kept` ones, or else the rule's."""
    if not is_auto(method):
        return method
    values = OuterValues(*kept or method.outer_up_to(num_workers, most or num_workers, num_rounds))
    return method.model_copy(update={"outer": "fixed", **values._asdict()})


def outer_note(
    method: Method, num_workers: int, num_rounds: int, most: int | None = None
) -> str | None:
    """Return the line for a new run whose values are the rule's, or far from them; else None."""
    if not isinstance(method, OuterMethod):
        return None
    rule = method.outer_up_to(num_workers, most or num_workers, num_rounds)
    own = outer_values_in(method.identity()) or rule
    workers = "worker" if num_workers == 1 else "workers"
    rounds = "round" if num_rounds == 1 else "rounds"
    size = f"{num_workers} {workers} and {num_rounds} {rounds}"
    if own == rule and resolve_outer(method, num_workers, num_rounds).merges_often(num_workers):
        return None  # that outer step has no values to choose
    if own == rule:
        return f'{method.name}: {rule} (outer = "auto" for {size})'
    ratio = own.effective_rate / rule.effective_rate
    if 1 / _FAR < ratio < _FAR:
        return None
    # Without the run's own values, the runs of a sweep share one line.
    return (
        f"{method.name}: the outer steps may be too {'long' if ratio > 1 else 'short'} for {size}; "
        f'outer = "auto" would choose {rule}'
    )


def without_replaced_outer(table: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's [method] without the outer settings that `given` ones replace."""
    names = OuterValues._fields
    replaced, parts = replaced_by(given, table), []
    if values := [name for name in names if name in replaced]:
        parts.append(f'outer = "auto" replaces the recipe\'s {" and ".join(values)}')
    if "outer" in replaced:
        written = " and ".join(name for name in names if name in given)
        parts.append(f'outer = "auto" is replaced by the given {written}')
        parts += [f"{name} has the method's default" for name in names if name not in given]
    if "merge_every" in replaced:
        parts.append('with the given settings, merges come once in a round (merge_every = "round")')
        is_decoupled = "codec_down" in table
        if is_decoupled and "outer_momentum" in given:
            parts.append("merge_momentum would change only the momentum")
    if parts:
        notify_once("auto_outer", "; ".join(parts), severity="info")
    return {name: value for name, value in table.items() if name not in replaced}
