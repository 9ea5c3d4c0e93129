"""Decoupled DiLoCo (arXiv:2604.21428): losses with unequal hardware, and with both merges."""

from __future__ import annotations

from gossamer.reproduce.findings import PaperSetting, PublishedTable, Races, long_contest
from gossamer.reproduce.race import Entrant
from gossamer.reproduce.text import ALONE, DILOCO, OUTER
from gossamer.reproduce.tuned import Contender

_DECOUPLED = Contender("Decoupled DiLoCo", "decoupled_diloco", OUTER)
_EQUAL = long_contest(PaperSetting(8, 30), (DILOCO, _DECOUPLED, ALONE))

_UNEQUAL = {
    "Four of eight learners at 82 % of the speed, steps that vary by 10 %, at equal time": (
        "timing.speeds=[1,1,1,1,0.82,0.82,0.82,0.82]",
        "timing.jitter=0.1",
    )
}
_ENTRANTS = (Entrant(_DECOUPLED.label, by_tokens=True), Entrant(ALONE.label))

_MERGES = (
    Contender("mean", "decoupled_diloco:merge=average", OUTER),
    Contender("RDA", "decoupled_diloco", OUTER),
)
_SIXTEEN = PaperSetting(16, 30, changes=("train.batch_size=1",))  # as many tokens as with eight

# Not under the paper's own name, which stands for the tables that take minutes.
TABLES = (
    PublishedTable(
        "decoupled-text/loss", "loss beside DiLoCo, with equal hardware", "an hour", _EQUAL
    ),
    PublishedTable(
        "decoupled-text/unequal",
        "the same with unequal hardware, at equal time",
        "20 minutes more",
        Races(_EQUAL, _UNEQUAL, _ENTRANTS),
    ),
    PublishedTable(
        "decoupled-text/merge",
        "merging by directions and lengths (RDA) against the mean, with 16 learners",
        "two hours",
        long_contest(_SIXTEEN, _MERGES),
    ),
)
