"""Saves a program's model and tokenizer, in the files from which its own library loads them."""

from collections.abc import Collection
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import Tensor, nn

from gossamer.cluster.model.adapters import saves_adapters
from gossamer.cluster.model.loading import OTHER_WEIGHTS
from gossamer.cluster.model.program_model import added_parameters, save_program_model, save_weights
from gossamer.cluster.model.writing import (
    SavesPretrained,
    by_folder,
    is_transformers,
    save_model,
    saving_failure,
)
from gossamer.core.files.checkpoint_folders import written_atomically
from gossamer.core.files.run_files import TEMPLATE
from gossamer.core.introspection import implements
from gossamer.notices import notify
from gossamer.printing import tensors_named
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.state.models import changed_names, models_by_folder, trained_in
from gossamer.program.state.wrappers import plain_parts, unwrapped
from gossamer.training.trial_export import SAVING_ERRORS


def saving_warning(model: nn.Module) -> str | None:
    """Try the model's `save_pretrained` before training, and return a warning if it fails."""
    for part in models_by_folder(model).values():
        with plain_parts(part):
            failure = saving_failure(part)
        if failure is not None:
            return (
                f"a trial of {type(part).__name__}.save_pretrained has failed, so the run's folder "
                f"will have the weights alone, which `from_pretrained` cannot load; correct this, "
                f"and start again. {failure}"
            )
    return None


def save_user_model(
    out: Path,
    model: nn.Module,
    state: dict[str, Tensor],
    tokenizer: object = None,
    trained: Collection[str] = (),
) -> None:
    """Save a program's model from the tensors in `state`, and its tokenizer, in `out`.

    Several models, EMA weights and parameters outside the model get a subfolder each; see
    `by_folder`. For `trained` see `trained_in`.
    """
    models = models_by_folder(model)
    folders = by_folder(state, models)
    with nullcontext(out) if list(folders) == [""] else written_atomically(out) as root:
        for name, tensors in folders.items():
            if name in models:
                own = trained_in(models[name], name, trained)
                _save_part(root / name, models[name], tensors, own, shown=out / name)
            else:
                save_model(root / name, nn.Module(), tensors)
    if implements(tokenizer, SavesPretrained):
        try:
            tokenizer.save_pretrained(str(out))
        except SAVING_ERRORS as error:
            notify("tokenizer_not_saved", f"{out} lacks the tokenizer: {error!r}")


def write_template(engine: EngineProxy, tokenizer: object, root: Path) -> None:
    """Save the model's files as a template, from which checkpoints can later be exported.

    This is done only for adapters and for Transformers models without frozen parameters, as the
    template must not need frozen base weights.
    """
    model = unwrapped(engine.model, None)
    if saves_adapters(model):
        trained = changed_names(engine.replica.layout.names, engine.replica.kept)
        save_user_model(root / TEMPLATE, engine.model, engine.state_dict(), tokenizer, trained)
    elif is_transformers(model) and all(own.requires_grad for own in model.parameters()):
        shapes = {slot.name: slot.shape for slot in engine.replica.layout.slots}
        blank = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
        with plain_parts(model):
            is_as_built = added_parameters(model, blank) == []
        if is_as_built:
            save_user_model(root / TEMPLATE, model, {}, tokenizer)


def _save_part(
    out: Path, model: nn.Module, state: dict[str, Tensor], trained: Collection[str], shown: Path
) -> None:
    """Save one model, and warn if its class alone cannot load all of it."""
    kind = type(model).__name__
    with plain_parts(model):
        try:
            loading = save_program_model(out, model, state, trained)
        except SAVING_ERRORS as error:
            save_weights(out, model, state)
            notify(
                "model_saved_bare",
                f"{shown} has the model's weights alone, because its own `save_pretrained` has "
                f"failed. The model in your program has the same weights: correct it, and "
                f"save it again. {type(error).__name__}: {error}",
            )
            return
    if loading.others:
        notify(
            "model_has_other_weights",
            f"{kind} does not save or load {tensors_named(loading.others)} itself. Load "
            f"{OTHER_WEIGHTS} from the model's folder too, with `load_state_dict`",
        )
    elif loading.way == "weights" and implements(model, SavesPretrained):
        notify(
            "model_saved_bare",
            f"{shown} has the model's weights alone, because the program has replaced layers, "
            f"which {kind}.from_pretrained would not build. Load them into the program's model",
        )
