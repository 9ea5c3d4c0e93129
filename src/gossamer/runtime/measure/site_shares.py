"""Each site's share of a run's samples, and the weight that its data has in the model."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

_Amount = Annotated[float, Field(ge=0, lt=1e100)]
_Loss = Annotated[float, Field(gt=-1e100, lt=1e100)]
_SUMS = ("steps", "samples", "seconds", "loss_sum", "influence", "epochs")


class SiteWork(BaseModel):
    """Sums over some rounds of one site; the field `work` of an "activity" event.

    Args:
        loss_sum: over the steps.
        first_loss: the mean of the run's first round.
        influence: proportional to the weight of these steps by the method's own rule.
        epochs: passes over the site's dataset; 0: unknown.
        examples: the size of that dataset.
        data_weight: the site's share by `train.data_weights`.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    steps: _Amount = 0
    samples: _Amount = 0
    seconds: _Amount = 0
    loss_sum: _Loss = 0
    first_loss: _Loss | None = None
    influence: _Amount = 0
    epochs: _Amount = 0
    examples: _Amount | None = None
    data_weight: _Amount | None = None

    @classmethod
    def of(cls, event: Mapping[str, Any]) -> SiteWork:
        """Return the work in an event that was checked, if it has any."""
        return _NONE.model_copy(update=event.get("work"))

    def __add__(self, later: SiteWork) -> SiteWork:
        sums = {name: getattr(self, name) + getattr(later, name) for name in _SUMS}
        if later.first_loss is None:
            sums["first_loss"] = self.first_loss
        return later.model_copy(update=sums) if later.steps else self

    def __sub__(self, earlier: SiteWork) -> SiteWork:
        return self.model_copy(update={n: getattr(self, n) - getattr(earlier, n) for n in _SUMS})


_NONE = SiteWork()


class SiteShare(BaseModel):
    """A site's part in the run so far; None: unknown. `is_stated`: by `train.data_weights`."""

    worker: int
    sample_share: float | None
    weight: float | None
    is_stated: bool
    epochs: float | None


def summed_work(events: Iterable[Mapping[str, Any]]) -> dict[int, SiteWork]:
    """Return the work in some events, by worker."""
    found: dict[int, SiteWork] = {}
    for event in events:
        found[event["worker"]] = found.get(event["worker"], _NONE) + SiteWork.of(event)
    return {worker: work for worker, work in sorted(found.items()) if work.steps}


def fractions(amounts: Mapping[int, float]) -> dict[int, float]:
    """Return each amount as a share of their sum; nothing if that is 0."""
    total = sum(amounts.values())
    return {worker: amount / total for worker, amount in amounts.items()} if total else {}


def site_shares(work: Mapping[int, SiteWork]) -> tuple[SiteShare, ...]:
    """Return the shares of the sites that have done this work."""
    samples = fractions({worker: own.samples for worker, own in work.items()})
    weights = fractions({worker: own.influence for worker, own in work.items()})
    return tuple(
        SiteShare(
            worker=worker,
            sample_share=samples.get(worker),
            weight=weights.get(worker) if own.data_weight is None else own.data_weight,
            is_stated=own.data_weight is not None,
            epochs=own.epochs or None,
        )
        for worker, own in work.items()
    )
