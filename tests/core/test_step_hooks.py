"""Hooks on all optimizers' steps."""

from contextlib import ExitStack

import torch

from gossamer.training.step_hooks import AFTER_STEP, BEFORE_STEP


def new_optimizer() -> torch.optim.Optimizer:
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)])


def test_hooks_may_change_during_a_step() -> None:
    """As they do when another thread joins or leaves a run."""
    calls: list[str] = []
    with ExitStack() as stack:

        def first(*_: object) -> None:
            calls.append("first")
            remove_first()
            stack.callback(AFTER_STEP.add(lambda *_: calls.append("added")))

        stack.callback(remove_first := AFTER_STEP.add(first))
        stack.callback(AFTER_STEP.add(lambda *_: calls.append("second")))
        new_optimizer().step()
        new_optimizer().step()
    new_optimizer().step()
    assert calls == ["first", "second", "second", "added"]


def test_a_hook_before_a_step_may_replace_its_arguments() -> None:
    with ExitStack() as stack:
        stack.callback(BEFORE_STEP.add(lambda _, args, named: (args, {"closure": lambda: 7})))
        stack.callback(BEFORE_STEP.add(lambda *_: None))
        assert new_optimizer().step() == 7
