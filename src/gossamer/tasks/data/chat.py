"""Turns conversations into tokens with a tokenizer's chat template, as `transformers` does."""

import hashlib
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from textwrap import shorten
from typing import Any

from gossamer.core.files.text_files import read_json_table
from gossamer.errors import ConfigError
from gossamer.tasks.data.documents import Conversation
from gossamer.tasks.data.tokenizer import Tokenizer, library

_TEMPLATE = "chat_template.jinja"
_SETTINGS = "tokenizer_config.json"
_FILES = (_TEMPLATE, _SETTINGS, "special_tokens_map.json", "added_tokens.json")
MARK = "zqxjzqxj"  # a message's content that no template has of its own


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
        self._writes_tools = False
        self.size = tokenizer.size
        settings = tokenizer.path.with_name(_SETTINGS)
        is_in_settings = settings.is_file() and read_json_table(settings).get("chat_template")
        if not is_in_settings and not tokenizer.path.with_name(_TEMPLATE).is_file():
            raise ConfigError(
                f"the data are conversations, and the tokenizer {str(tokenizer.path)!r} has no "
                f"chat template; take an instruction-tuned model, or set task.tokenizer to the "
                f"tokenizer of one, or to a folder with a {_TEMPLATE} beside its tokenizer.json. "
                f"Texts in the columns 'prompt' and 'completion' need none"
            )

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the template, and of the settings of the special tokens in it."""
        files = template_files(self._tokenizer.path)
        return hashlib.sha256(b"\0".join(path.read_bytes() for path in files)).hexdigest()

    @property
    def _library(self) -> Any:
        return self._tokenizer.of_transformers

    def encodings(self, texts: Sequence[str]) -> list[Any]:
        """Return a `tokenizers.Encoding` of each text; only the template adds special tokens."""
        whole = [text.encode(errors="replace").decode() for text in texts]  # as `Tokenizer` does
        return list(self._library(whole, add_special_tokens=False, verbose=False).encodings)

    def own_mask(self, conversation: Conversation) -> list[int]:
        """Return which tokens the template marks as generated; none if it has no such marks."""
        messages, tools = conversation.messages, conversation.tools
        if not re.search(
            r"\{%-?\s*generation\s*-?%\}", self._library.get_chat_template(tools=tools)
        ):
            return []
        try:
            encoded = self._library.apply_chat_template(
                messages, tools=tools, return_dict=True, return_assistant_tokens_mask=True
            )
        except TypeError, UnicodeError:  # half of a surrogate pair
            return []
        return list(encoded["assistant_masks"])

    def text(self, conversation: Conversation, name: str, *, is_prompt: bool = False) -> str:
        """Return what the template writes. Raises `ConfigError`, with `name`, if it rejects it."""
        apply = self._library.apply_chat_template
        messages, tools = conversation.messages, conversation.tools
        errors = (library("jinja2").TemplateError, TypeError, ValueError, LookupError)
        try:
            return str(
                apply(messages, tools=tools, tokenize=False, add_generation_prompt=is_prompt)
            )
        except errors as error:
            roles = shorten(", ".join(str(message.get("role")) for message in messages), 100)
            raise ConfigError(
                f"the chat template rejects {name} (roles: {roles}): {shorten(str(error), 200)}; "
                f"change the messages, or set task.tokenizer to one with another template"
            ) from None

    def check(self, conversation: Conversation, name: str) -> None:
        """Raise `ConfigError` if the template skips tools, calls or a role, as many do."""
        if conversation.tools and not self._writes_tools:
            if self.text(conversation, name) == self.text(
                Conversation(conversation.messages), name
            ):
                raise ConfigError(
                    f"the chat template leaves out the tools of {name}; set task.tokenizer to one "
                    f"whose template has tools, or describe them in a system message"
                )
            self._writes_tools = True
        for index, message in enumerate(conversation.messages):
            role = message["role"]
            if message.get("tool_calls") and not self._writes_tool_calls:
                self._check_tool_calls(conversation, index, name)
            if role in self._checked_roles or message.get("tool_calls"):
                continue
            marked = conversation.with_message(index, {**message, "content": MARK})
            if MARK not in self.text(marked, name):
                raise ConfigError(
                    f"the chat template leaves out the message with the role {role!r} in {name}; "
                    f"rename the role (usual: system, user, assistant), or remove such messages"
                )
            self._checked_roles.add(role)

    def _check_tool_calls(self, conversation: Conversation, index: int, name: str) -> None:
        """Raise `ConfigError` if the text is the same without the tool calls of a message."""
        bare = {
            key: value for key, value in conversation.messages[index].items() if key != "tool_calls"
        }
        try:
            without = self.text(conversation.with_message(index, bare), name)
        except ConfigError:  # the template insists on a call before its result
            without = None
        if without == self.text(conversation, name):
            raise ConfigError(
                f"the chat template leaves out the tool_calls in {name}; write them in the "
                f"message's content, or set task.tokenizer to one with another template"
            )
        self._writes_tool_calls = True

    def encode(self, text: str) -> list[int]:
        """Return the tokens of a user's message, up to where the assistant's answer begins."""
        question = Conversation([{"role": "user", "content": text}])
        return list(self.encodings([self.text(question, "the prompt", is_prompt=True)])[0].ids)

    @cached_property
    def end(self) -> int:
        """Return the token that ends an answer; with some models it is not that of a text's end."""
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": MARK}]
        closing = self.text(Conversation(messages), "an answer").rpartition(MARK)[2]
        after: list[int] = self.encodings([closing])[0].ids
        special = self._library.added_tokens_decoder
        ends = (token for token in after if token in special and special[token].content.strip())
        return next(ends, self._tokenizer.end)

    @cached_property
    def closing(self) -> re.Pattern[str]:
        """Return the pattern of a turn's end; an earlier turn may have another token than `end`."""
        added = (token.content for token in self._library.added_tokens_decoder.values())
        tokens = "|".join(re.escape(token) for token in added if token.strip())
        return re.compile(rf"\s*(?:{tokens})\n*")

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of tokens as they come, each character when it is complete."""
        return self._tokenizer.pieces(ids)
