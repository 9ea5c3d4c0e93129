"""A user's wrapper has the abilities that it passes on with `__getattr__`."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import gossamer as gm
from gossamer.cluster.job import Job
from gossamer.core.introspection import implements
from gossamer.tasks.text import TextTask
from gossamer.training.task import Prepares
from harnesses.toy_tasks import TinyMLP


class Wrapper:
    def __init__(self, inner: object) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def test_a_wrapped_task_trains_as_the_task_does() -> None:
    def loss(task: Any) -> float:
        result = gm.simulate(method=gm.DiLoCo(inner_steps=2), task=task, workers=2, rounds=1)
        return result.summary["eval_loss"]

    def text() -> TextTask:
        return TextTask(model="llama-nano", batch_size=2, sequence_length=16)

    assert loss(Wrapper(text())) == loss(text())


def test_a_wrapped_task_is_prepared_in_a_cluster_run() -> None:
    task: Any = TinyMLP()
    task.prepare = Mock()
    wrapped: Any = Wrapper(task)
    job = Job(gm.DiLoCo(inner_steps=2), wrapped, gm.Training(workers=3, rounds=5))
    job.build_engine()
    task.prepare.assert_called_once_with(num_workers=3, seed=job.seed, num_steps=2 * 5)


def test_a_wrapper_lacks_what_its_object_lacks() -> None:
    assert implements(Wrapper(SimpleNamespace(prepare=print)), Prepares)
    assert not implements(Wrapper(SimpleNamespace(prepare=None)), Prepares)
    assert not implements(Wrapper(object()), Prepares)
