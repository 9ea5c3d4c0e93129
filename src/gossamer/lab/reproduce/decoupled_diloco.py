"""Decoupled DiLoCo (arXiv:2604.21428): losses with unequal hardware, and of its variants."""

from gossamer.lab.reproduce.findings import (
    ALONE,
    DATA_PARALLEL,
    DILOCO,
    OUTER,
    PaperSetting,
    PublishedTable,
    Races,
    long_contest,
)
from gossamer.lab.reproduce.race import Entrant
from gossamer.lab.reproduce.tuned import Contender

_DECOUPLED = Contender("Decoupled DiLoCo", "decoupled_diloco:due_steps=2", OUTER)
_EIGHT = PaperSetting(8, 30)
_EQUAL = (DILOCO, _DECOUPLED, ALONE)


def _variant(label: str, *changes: str, by_tokens: bool = False) -> Entrant:
    """Return Decoupled DiLoCo with its best trial and other settings."""
    return Entrant(label, _DECOUPLED.label, changes, by_tokens)


_UNEQUAL = {
    "Four of eight learners at 82 % of the speed, steps that vary by 10 %, at equal time": (
        "timing.speeds=[1,1,1,1,0.82,0.82,0.82,0.82]",
        "timing.jitter=0.1",
    )
}
_RULES_OF_WAITING = (
    _variant(_DECOUPLED.label, by_tokens=True),
    _variant("the same without a grace window", "method.grace=0", by_tokens=True),
    _variant("the same, waiting for all eight", "method.quorum=8"),
)

_CRASHES = "faults.crash_rate=2", "faults.mean_downtime=60s"  # about 15 in a run
_VARIANTS = (
    *(_variant(f"{bits}-bit values", f"method.codec=int{bits}") for bits in (4, 2, 1)),
    _variant("crashes", *_CRASHES, by_tokens=True),
    _variant("a length for each row", "method.merge_norm=row"),
    _variant("half of its own values kept", "method.blend=0.5"),
)

_MERGES = (
    Contender("mean", "decoupled_diloco:due_steps=2,merge=average", OUTER),
    Contender("RDA", "decoupled_diloco:due_steps=2", OUTER),
)
_SIXTEEN = PaperSetting(16, 30, changes=("train.batch_size=1",))  # as many tokens as with eight

# Not under the paper's own name, which stands for the tables that take minutes.
TABLES = (
    PublishedTable(
        "decoupled-text/loss",
        "loss beside DiLoCo and data parallel, with equal hardware",
        "an hour and a half",
        long_contest(_EIGHT, (*_EQUAL, DATA_PARALLEL)),
    ),
    PublishedTable(
        "decoupled-text/unequal",
        "loss with unequal hardware and three rules of waiting, at equal time",
        "an hour after decoupled-text/loss",
        Races(long_contest(_EIGHT, _EQUAL), _UNEQUAL, (*_RULES_OF_WAITING, Entrant(ALONE.label))),
    ),
    PublishedTable(
        "decoupled-text/variants",
        "loss with fewer bits, crashing learners and other settings",
        "an hour after decoupled-text/loss",
        Races(long_contest(_EIGHT, (_DECOUPLED,)), {"At equal tokens": ()}, _VARIANTS),
    ),
    PublishedTable(
        "decoupled-text/merge",
        "merging by directions and norms (RDA) against the mean, with 16 learners",
        "two hours",
        long_contest(_SIXTEEN, _MERGES),
    ),
)
