"""An interim checkpoint looks like a whole round's, so a resume must have a round for the rest."""

from unittest.mock import Mock

import pytest

from gossamer.cluster.process.worker import WorkerProcess


@pytest.mark.parametrize(
    ("planned", "last", "leaves_at", "pausing"),
    [
        (4, 4, None, [1, 2, 3, 4]),  # the planned last round can be reopened
        (4, 3, None, [1, 2]),  # that of an early end cannot
        (1, 1, None, [1]),  # an only one can
        (4, 4, 2, [1, 3, 4]),  # a stop saves that round anyway
    ],
)
def test_only_a_round_whose_rest_a_resume_would_train_pauses(
    planned: int, last: int, leaves_at: int | None, pausing: list[int]
) -> None:
    def pauses_in(number: int) -> bool:
        worker = Mock(_in_method=True, _can_pause=True, _leaves_at=lambda at: at == leaves_at)
        worker.progress = Mock(
            rounds_completed=number - 1, round_started=number - 1, starting=False
        )
        worker.job.training.rounds, worker.member.last_round = planned, last
        worker._checkpointer.wants_interim.return_value = True
        WorkerProcess._pause_for_interim(worker)
        return bool(worker._replica.paused_round == number - 1)

    assert [*filter(pauses_in, range(1, last + 1))] == pausing
