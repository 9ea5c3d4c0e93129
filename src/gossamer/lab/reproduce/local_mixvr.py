"""Local MixVR (arXiv:2606.01128v1): rounds that are needed, and accuracy against rounds."""

from gossamer.lab.plan.round_complexity import plan_rounds
from gossamer.lab.reproduce.findings import (
    Contest,
    Findings,
    Order,
    PaperSetting,
    PublishedTable,
)
from gossamer.lab.reproduce.tuned import Contender

# Samples, workers and the published number of times that minibatch ASGD needs MixVR's rounds.
_FEWER_ROUNDS = (("ImageNet-1K", 1.28e6, 8, 4.2), ("FineWeb", 15e12, 64, 30.7))


def _rounds_table(order: Order) -> list[Findings]:
    rows = tuple(
        (data, workers, round(plan_rounds(samples, workers).asgd_over_mixvr, 2), paper)
        for data, samples, workers, paper in _FEWER_ROUNDS
    )
    title = "Rounds of minibatch ASGD for each round of Local MixVR, by the theory"
    return [Findings(title, ("data", "workers", "here", "paper"), rows)]


# Both constants of the paper's experiments can be read in two ways.
_OLD = "gamma_weighs=average"
_BETA = "momentum_weighs=gradient"
_CONTENDERS = (
    Contender("Local SGD", "local_sgd"),
    Contender("Local MixVR", "local_mixvr"),
    Contender("Local MixVR, gamma of the average", f"local_mixvr:{_OLD}"),
    Contender("Local MixVR, 0.9 as beta", f"local_mixvr:{_BETA}"),
    Contender("Local MixVR, both", f"local_mixvr:{_OLD},{_BETA}"),
    Contender("Local Momentum", "local_momentum", (("", -4),)),
    Contender("Minibatch SGD", "minibatch_sgd", (("", 6),)),
    Contender("Minibatch ASGD", "minibatch_asgd", (("", 3),)),
)

# 300 batches for each worker, in 5, 20 and 60 rounds.
_SETTINGS = (PaperSetting(4, 60), PaperSetting(4, 15), PaperSetting(4, 5))

TABLES = (
    PublishedTable("local-mixvr/rounds", "rounds needed, by the theory", "a second", _rounds_table),
    PublishedTable(
        "local-mixvr/images",
        "accuracy on images against the number of rounds",
        "a quarter of an hour for each of three settings",
        Contest("paper-images", _SETTINGS, _CONTENDERS, "eval_accuracy"),
    ),
)
