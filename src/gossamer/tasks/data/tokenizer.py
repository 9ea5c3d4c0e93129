"""Tokenizers: files `tokenizer.json`, as Hugging Face's libraries write them."""

import hashlib
import json
import shutil
from collections.abc import Iterator, Sequence
from functools import cached_property
from importlib import import_module, resources
from pathlib import Path
from textwrap import shorten
from typing import Any

from gossamer.core.files.text_files import read_json_table
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError

FILE = "tokenizer.json"
# Candidates for the token that ends a text, if the files do not name it.
_ENDS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")
# Other files of a tokenizer, in the same folder.
_COMPANION_FILES = (
    *("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", "vocab.json", "merges.txt", "tokenizer.model", "spiece.model"),
)


def library(name: str) -> Any:
    """Import a library of the extra `hf`. Raises `ConfigError` if it is not installed.

    It has no types here, because a type checker would read all of transformers.
    """
    with needs_extra("hf", 'task.name = "causal_lm"'):
        return import_module(name)


def shipped_tokenizer() -> Path:
    """Return the file of the tokenizer that comes with Gossamer, made for its text."""
    return Path(str(resources.files("gossamer"))) / "data" / FILE


class Tokenizer:
    """A tokenizer. Raises `ConfigError` if the file holds none.

    Args:
        path: the path of a `tokenizer.json`; the other files in its folder say which token ends a
            text.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        document = read_json_table(path)
        if "model" not in document:
            raise ConfigError(f"{str(path)!r} is not a tokenizer: it has no 'model'")
        self._library = _tokenizer_of(document, path)
        self._library.no_truncation()
        self._library.no_padding()
        self.size = max(self._library.get_vocab(with_added_tokens=True).values()) + 1
        self.end_token = self._find_end()
        self.end: int = self._library.token_to_id(self.end_token)

    def _find_end(self) -> str:
        for name in _COMPANION_FILES[:2]:
            if (companion := self.path.with_name(name)).is_file():
                token = read_json_table(companion).get("eos_token")
                text = token.get("content") if isinstance(token, dict) else token
                if isinstance(text, str) and self._library.token_to_id(text) is not None:
                    return text
        for text in _ENDS:
            if self._library.token_to_id(text) is not None:
                return text
        raise ConfigError(
            f"the tokenizer {str(self.path)!r} does not say which token ends a text; add a "
            f'tokenizer_config.json beside it, with {{"eos_token": "..."}}'
        )

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the file and of the token that ends a text."""
        return hashlib.sha256(self.path.read_bytes() + self.end_token.encode()).hexdigest()

    @cached_property
    def start(self) -> list[int]:
        """Return the tokens that `transformers` puts before a text; many tokenizers have none."""
        start = _added_before(self._library.encode("a"))
        settings = self.path.with_name(_COMPANION_FILES[0])
        asked = read_json_table(settings).get("add_bos_token") if settings.is_file() else None
        if asked in (None, bool(start)):
            return start
        return _added_before(self.of_transformers("a").encodings[0])  # its class decides

    @cached_property
    def of_transformers(self) -> Any:
        """Return the tokenizer of `transformers`, whose class may change the file's rules."""
        transformers, path = library("transformers"), self.path
        has_class = path.with_name(_COMPANION_FILES[0]).is_file()
        kind = transformers.AutoTokenizer if has_class else transformers.PreTrainedTokenizerFast
        try:
            loaded = kind.from_pretrained(
                path.parent,
                tokenizer_file=str(path),
                local_files_only=True,
                trust_remote_code=False,
            )
        except (OSError, ValueError, TypeError) as error:
            raise ConfigError(
                f"transformers cannot load the tokenizer in {str(path.parent)!r}: "
                f"{shorten(str(error), 200)}"
            ) from None
        if len(loaded) > self.size:  # it adds the tokens that only the settings name
            extra = loaded.convert_ids_to_tokens(len(loaded) - 1)
            raise ConfigError(
                f"the tokenizer in {str(path.parent)!r} names the token {extra!r}, which its "
                f"{path.name} lacks; load it with AutoTokenizer, and write it again with "
                f"save_pretrained()"
            )
        return loaded

    def with_start(self, ids: list[int]) -> list[int]:
        """Return a text's first tokens after `start`, unless the text has that itself."""
        return ids if ids[: len(self.start)] == self.start else self.start + ids

    def with_end(self, ids: list[int]) -> list[int]:
        """Return a text's last tokens and `end`, unless the text has that itself."""
        return ids if ids[-1:] == [self.end] else [*ids, self.end]

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text."""
        return self.encode_all([text])[0]

    def encode_all(self, texts: Sequence[str]) -> list[list[int]]:
        """Return the tokens of each text, without any that mark its beginning or end.

        Halves of surrogate pairs, which are not characters but occur in JSON, are read as "?".
        """
        encoded = self._library.encode_batch_fast(_whole(texts), add_special_tokens=False)
        return [one.ids for one in encoded]

    def encodings(self, texts: Sequence[str]) -> list[Any]:
        """Return the same tokens with their places in each text, as `tokenizers.Encoding`."""
        return list(self._library.encode_batch(_whole(texts), add_special_tokens=False))

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of tokens, without special ones."""
        text: str = self._library.decode(list(ids), skip_special_tokens=True)
        return text

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of tokens as they come, each character when it is complete."""
        decoder = library("tokenizers.decoders").DecodeStream(skip_special_tokens=True)
        for token in ids:
            if piece := decoder.step(self._library, token):
                yield piece

    def copy_to(self, folder: Path) -> None:
        """Copy the tokenizer's files to a model's folder, where `AutoTokenizer` finds them."""
        shutil.copyfile(self.path, folder / FILE)
        for name in _COMPANION_FILES:
            if (companion := self.path.with_name(name)).is_file():
                shutil.copyfile(companion, folder / name)
        if (named := self.path.with_name("additional_chat_templates")).is_dir():  # as for tools
            shutil.copytree(named, folder / named.name, dirs_exist_ok=True)
        about = folder / _COMPANION_FILES[0]
        if not about.is_file():
            settings = {
                "tokenizer_class": "PreTrainedTokenizerFast",
                "bos_token": self.end_token,
                "eos_token": self.end_token,
                "clean_up_tokenization_spaces": False,
            }
            about.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


class StartedTexts:
    """The vocabulary of a model whose texts begin with the tokenizer's start tokens."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self.size, self.end = tokenizer.size, tokenizer.end

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a text's beginning."""
        return self._tokenizer.with_start(self._tokenizer.encode(text))

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of tokens as they come."""
        return self._tokenizer.pieces(ids)


def _added_before(encoding: Any) -> list[int]:
    """Return the tokens that a post-processor has put before those of a text."""
    of_text = (index for index, added in enumerate(encoding.special_tokens_mask) if not added)
    return list(encoding.ids[: next(of_text, 1)])


def _whole(texts: Sequence[str]) -> list[str]:
    return [text.encode(errors="replace").decode() for text in texts]


def _tokenizer_of(document: dict[str, Any], path: Path) -> Any:
    kind = library("tokenizers").Tokenizer
    try:
        return kind.from_str(json.dumps(document))
    except Exception as error:  # the library has no class of its own for it
        raise ConfigError(
            f"{str(path)!r} is not a tokenizer that the installed version of the package "
            f"tokenizers can read ({error}); a newer version may"
        ) from error
