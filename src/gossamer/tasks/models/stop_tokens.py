"""The tokens at which an exported model stops generating."""

from contextlib import suppress
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.tasks.data.chat import ChatTemplate
from gossamer.tasks.data.tokenizer import Tokenizer
from gossamer.tasks.models.portable import edited

GENERATION = "generation_config.json"


def add_stop_tokens(folder: Path, tokenizer: Tokenizer) -> list[int]:
    """Let the model in a folder also stop where texts and answers end; return the added tokens.

    This does not depend on the data: an export has none, and texts may be rendered conversations.
    """
    ends = [tokenizer.end]
    with suppress(ConfigError):  # without a usable template no conversation was trained on
        ends.append(ChatTemplate(tokenizer).end)
    with edited(folder / GENERATION) as settings:
        given = settings.get("eos_token_id")
        stops = [given] if isinstance(given, int) else list(given or ())
        added = [token for token in dict.fromkeys(ends) if token not in stops]
        if added:
            stops += added
            settings["eos_token_id"] = stops if len(stops) > 1 else stops[0]
            settings.pop("_from_model_config", None)  # with it, config.json may take precedence
    return added
