"""Turns conversations into tokens with a tokenizer's chat template, as `transformers` does."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from textwrap import shorten
from typing import Any

from gossamer.errors import ConfigError
from gossamer.tasks.data.corpus import Corpus
from gossamer.tasks.data.tokenizer import Tokenizer, library
from gossamer.utils.text_files import read_json_table

Messages = Sequence[Mapping[str, Any]]

_TEMPLATE = "chat_template.jinja"
_SETTINGS = "tokenizer_config.json"
_FILES = (_TEMPLATE, _SETTINGS, "special_tokens_map.json", "added_tokens.json")
_MARK = "zqxjzqxj"  # a message's content that no template has of its own


def has_conversations(corpus: Corpus) -> bool:
    """Return whether the first document is a conversation; then all must be."""
    return isinstance(next((piece.text for piece in corpus.pieces() if piece.text), ""), list)


def template_files(tokenizer: Path) -> list[Path]:
    """Return the files beside a `tokenizer.json` on which the tokens of a conversation depend."""
    return [path for name in _FILES if (path := tokenizer.with_name(name)).is_file()]


class ChatTemplate:
    """A tokenizer's chat template. Raises `ConfigError` if it has none.

    It is also the vocabulary of a model that answers a user's message.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._checked_roles: set[str] = set()
        self._writes_tool_calls = False
        self._num_encoded = 0
        self.size = tokenizer.size
        settings = tokenizer.path.with_name(_SETTINGS)
        is_in_settings = settings.is_file() and read_json_table(settings).get("chat_template")
        if not is_in_settings and not tokenizer.path.with_name(_TEMPLATE).is_file():
            raise ConfigError(
                f"the data are conversations, and the tokenizer {str(tokenizer.path)!r} has no "
                f"chat template; take an instruction-tuned model, or set task.tokenizer to the "
                f"tokenizer of one, or to a folder with a {_TEMPLATE} beside its tokenizer.json"
            )

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the template, and of the settings of the special tokens in it."""
        files = template_files(self._tokenizer.path)
        return hashlib.sha256(b"\0".join(path.read_bytes() for path in files)).hexdigest()

    @cached_property
    def _library(self) -> Any:
        """Return the tokenizer of `transformers`, whose class may change the file's rules."""
        transformers, path = library("transformers"), self._tokenizer.path
        has_class = path.with_name(_SETTINGS).is_file()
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
                f"transformers cannot load the tokenizer in {str(path.parent)!r} for its chat "
                f"template: {shorten(str(error), 200)}"
            ) from None
        if len(loaded) > self.size:  # it adds the tokens that only the settings name
            extra = loaded.convert_ids_to_tokens(len(loaded) - 1)
            raise ConfigError(
                f"the tokenizer in {str(path.parent)!r} names the token {extra!r}, which its "
                f"{path.name} lacks; load it with AutoTokenizer, and write it again with "
                f"save_pretrained()"
            )
        return loaded

    def encode_next(self, conversations: Sequence[Messages]) -> list[list[int]]:
        """Return the tokens of the data's next conversations; only the template adds special ones.

        Raises `ConfigError` if the template rejects one, or leaves out the messages of a role.
        """
        texts = []
        for messages in conversations:
            self._num_encoded += 1
            name = f"conversation {self._num_encoded:,} of the data"
            texts.append(self._text(messages, name))
            self._check_roles(messages, name)
        return self._tokens(texts) if texts else []

    def _tokens(self, texts: Sequence[str]) -> list[list[int]]:
        whole = [text.encode(errors="replace").decode() for text in texts]  # as `Tokenizer` does
        encoded = self._library(whole, add_special_tokens=False, verbose=False)
        return encoded["input_ids"]  # type: ignore[no-any-return]  # the library has no types here

    def _text(self, messages: Messages, name: str, *, is_prompt: bool = False) -> str:
        apply = self._library.apply_chat_template
        errors = (library("jinja2").TemplateError, TypeError, ValueError, LookupError)
        try:
            return str(apply(list(messages), tokenize=False, add_generation_prompt=is_prompt))
        except errors as error:
            roles = shorten(", ".join(str(message.get("role")) for message in messages), 100)
            raise ConfigError(
                f"the chat template rejects {name} (roles: {roles}): {shorten(str(error), 200)}; "
                f"change the messages, or set task.tokenizer to one with another template"
            ) from None

    def _check_roles(self, messages: Messages, name: str) -> None:
        """Raise `ConfigError` for a role that the template skips, as many do with unknown ones."""
        for index, message in enumerate(messages):
            role = message["role"]
            if message.get("tool_calls") and not self._writes_tool_calls:
                self._check_tool_calls(messages, index, name)
            if role in self._checked_roles or message.get("tool_calls"):
                continue
            marked = [*messages[:index], {**message, "content": _MARK}, *messages[index + 1 :]]
            if _MARK not in self._text(marked, name):
                raise ConfigError(
                    f"the chat template leaves out the message with the role {role!r} in {name}; "
                    f"rename the role (usual: system, user, assistant), or remove such messages"
                )
            self._checked_roles.add(role)

    def _check_tool_calls(self, messages: Messages, index: int, name: str) -> None:
        """Raise `ConfigError` if the text is the same without the tool calls of a message."""
        bare = {key: value for key, value in messages[index].items() if key != "tool_calls"}
        try:
            without = self._text([*messages[:index], bare, *messages[index + 1 :]], name)
        except ConfigError:  # the template insists on a call before its result
            without = None
        if without == self._text(messages, name):
            raise ConfigError(
                f"the chat template leaves out the tool_calls in {name}; write them in the "
                f"message's content, or set task.tokenizer to one with another template"
            )
        self._writes_tool_calls = True

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a user's message, up to where the assistant's answer begins."""
        prompt = self._text([{"role": "user", "content": text}], "the prompt", is_prompt=True)
        return self._tokens([prompt])[0]

    @cached_property
    def end(self) -> int:
        """Return the token that ends an answer; with some models it is not that of a text's end."""
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _MARK}]
        after = self._tokens([self._text(messages, "an answer").rpartition(_MARK)[2]])[0]
        special = self._library.added_tokens_decoder
        ends = (token for token in after if token in special and special[token].content.strip())
        return next(ends, self._tokenizer.end)

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of tokens as they come, each character when it is complete."""
        return self._tokenizer.pieces(ids)
