"""An engine around a model, without a run."""

from typing import Any

from torch import nn

from gossamer.program.engine.setup import EngineSetup, Optimizers, Predict, UserProgram
from gossamer.program.engine.turns import TurnEngine
from gossamer.program.state.user_state import UserState


def engine_of(
    model: nn.Module, optimizer: Optimizers = None, predict: Predict | None = None, **options: Any
) -> TurnEngine:
    program = UserProgram.of(model, optimizer, **options)
    setup = EngineSetup(program=program, user_state=UserState(program.site), predict=predict)
    return TurnEngine(setup)
