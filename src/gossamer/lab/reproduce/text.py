"""The recipe, the search and the baselines that all tables of losses on text share."""

import numpy as np

from gossamer.lab.reproduce.tuned import Contender
from gossamer.recipe.loading import Recipe
from gossamer.recipe.validation import prepare
from gossamer.tasks.text import TextTask

RECIPE = "paper-text-long"

# DiLoCo's published outer settings, the ridge of good ones in figure 8 of GASLoC's paper, and a
# weak momentum. A strong one lengthens steps, so that smaller learning rates suit it.
OUTER = (
    ("outer_learning_rate=0.7,outer_momentum=0.9", -2),
    ("outer_learning_rate=0.8,outer_momentum=0.7", 0),
    ("outer_learning_rate=1.0,outer_momentum=0.4", 1),
)
DILOCO = Contender("DiLoCo", "diloco", OUTER)
ALONE = Contender("one worker alone", "local_sgd", is_alone=True)
DATA_PARALLEL = Contender("data parallel", "local_sgd", is_alone=True, has_all_batches=True)

_BYTES = 256
_UNSEEN = 0.01  # count that is added to each pair


def byte_pair_loss(recipe: Recipe) -> float | None:
    """Return the held-out loss of a table that predicts each byte from the one before it.

    A model that is no better has learned nothing of words. None for tasks other than `text`.
    """
    task = prepare(recipe).task
    if not isinstance(task, TextTask):
        return None
    text = np.asarray(task.split.training).astype(np.int64)
    counts = np.bincount(text[:-1] * _BYTES + text[1:], minlength=_BYTES**2) + _UNSEEN
    table = counts.reshape(_BYTES, _BYTES)
    table /= table.sum(axis=1, keepdims=True)
    held_out = np.concatenate([batch.numpy() for batch in task.eval_batches()])
    return float(-np.log(table[held_out[:, :-1], held_out[:, 1:]]).mean())
