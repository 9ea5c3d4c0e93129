"""`--attach`: joins the Hugging Face Trainer of an unedited program to the launcher's run."""

from functools import partial, wraps
from typing import Any

from gossamer.errors import ConfigError
from gossamer.integrations.hugging_face.callback import GossamerCallback, refuse_search
from gossamer.program.joining import join


def attach_to(trainer_class: Any) -> None:
    """Let the first Trainer that trains join the run, unless it has a `GossamerCallback`."""
    train, has_joined = trainer_class.train, False

    @wraps(train)
    def _join_and_train(trainer: Any, *given: Any, **named: Any) -> Any:
        nonlocal has_joined
        callbacks = trainer.callback_handler.callbacks
        if any(isinstance(callback, GossamerCallback) for callback in callbacks):
            return train(trainer, *given, **named)
        if has_joined:
            raise ConfigError(
                "--attach: this program calls `Trainer.train` a second time, and a run is one "
                "training; start each stage as a run of its own"
            )
        has_joined = True
        callback = GossamerCallback(join())
        callbacks.append(callback)  # `add_callback` would wrap `train`, which is under way
        try:
            return callback._train(trainer, partial(train, trainer), *given, **named)
        finally:
            trainer.remove_callback(callback)

    trainer_class.train = _join_and_train
    trainer_class.hyperparameter_search = refuse_search
