"""Tokenizes examples (conversations, or prompts with completions), and marks their answers.

A conversation goes through its tokenizer's chat template, as in `transformers`.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from textwrap import shorten
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossamer.core.files.text_files import read_json_table
from gossamer.errors import ConfigError
from gossamer.tasks.data.documents import Completion, Conversation, Message, function_in
from gossamer.tasks.data.tokenizer import Tokenizer, library

_TEMPLATE = "chat_template.jinja"
_SETTINGS = "tokenizer_config.json"
_FILES = (_TEMPLATE, _SETTINGS, "special_tokens_map.json", "added_tokens.json")
MARK = "zqxjzqxj"  # a message's content that no template has of its own
Mask = NDArray[np.bool_]
Encoded = tuple[list[int], Mask | None]
"""Tokens, and which of them are of an answer; None if the loss covers all."""

_KNOWN_KEYS = {"role", "content", "tool_calls", "tool_call_id"}
_KEYS_MAX = 100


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


class ExampleEncoder:
    """Tokenizes the examples of a corpus in their order, and notes what is lost of them.

    Args:
        chat: for conversations; None for prompts with completions.
        answers_only: mark the answers, and leave out examples that have none.
    """

    def __init__(
        self, tokenizer: Tokenizer, chat: ChatTemplate | None, *, answers_only: bool
    ) -> None:
        self._tokenizer = tokenizer
        self.chat = chat
        self.answers_only = answers_only
        self._number = 0
        self._losses: Counter[str] = Counter()
        self._is_read = {"weight": True} if answers_only else {}  # by key of a message
        self._write_arguments: Callable[[Any], Any] | None = None

    def notes(self) -> list[str]:
        """Return what the tokens so far lack of their examples, for people."""
        notes = [f"{what}: {count:,}" for what, count in self._losses.items()]
        if keys := ", ".join(repr(key) for key, is_read in self._is_read.items() if not is_read):
            notes.append(f"keys of messages that the chat template does not read: {keys}")
        return notes

    def encode_next(self, examples: Sequence[Any]) -> Iterator[Encoded]:
        """Yield the tokens of the next examples. Raises `ConfigError` as `ChatTemplate.check`."""
        if not examples:
            return
        chat = self.chat
        encoded = self._conversations(chat, examples) if chat else self._completions(examples)
        for ids, mask in encoded:
            if mask is not None:
                mask[:1] = False  # nothing predicts it
            if mask is None or mask.any():
                yield ids, mask
            else:
                self._losses["rows left out, as they have no answer"] += 1

    def _completions(self, examples: Sequence[Completion]) -> Iterator[Encoded]:
        tokenizer = self._tokenizer
        prompts = tokenizer.encode_all([one.prompt for one in examples])
        wholes = tokenizer.encode_all([one.prompt + one.completion for one in examples])
        for example, prompt, whole in zip(examples, prompts, wholes, strict=True):
            ids = tokenizer.with_end(tokenizer.with_start(whole))
            unscored = tokenizer.with_start(prompt) if example.completion else ids
            yield ids, _after(unscored, ids) if self.answers_only else None

    def _conversations(
        self, chat: ChatTemplate, given: Sequence[Conversation]
    ) -> Iterator[Encoded]:
        written = []
        for one in given:
            self._number += 1
            name = f"conversation {self._number:,} of the data"
            conversation = self._fitted(chat, one, name)
            text = chat.text(conversation, name)
            chat.check(conversation, name)
            self._note_losses(chat, conversation, text)
            written.append((conversation, text, name))
        encodings = chat.encodings([text for _, text, _ in written])
        for about, encoding in zip(written, encodings, strict=True):
            yield encoding.ids, _answers(chat, encoding, *about) if self.answers_only else None

    def _fitted(self, chat: ChatTemplate, conversation: Conversation, name: str) -> Conversation:
        """Return a conversation with its calls' arguments as the template takes them.

        Most take an object, and would quote a text again. Some insert a text of JSON as it is.
        """
        if not any("tool_calls" in message for message in conversation.messages):
            return conversation
        if self._write_arguments is None:
            self._write_arguments = _as_text
            with suppress(ConfigError):
                text = chat.text(_with_arguments(conversation, lambda _: {MARK: 1}), name)
                if repr({MARK: 1}) not in text:
                    self._write_arguments = _as_object
        return _with_arguments(conversation, self._write_arguments)

    def _note_losses(self, chat: ChatTemplate, conversation: Conversation, text: str) -> None:
        for index, message in enumerate(conversation.messages):
            for key in sorted(message.keys() - _KNOWN_KEYS - self._is_read.keys()):
                if len(self._is_read) < _KEYS_MAX:
                    self._is_read[key] = True
                    with suppress(ConfigError):
                        marked = conversation.with_message(index, message | {key: MARK})
                        self._is_read[key] = chat.text(marked, "") != text
            if not all(_is_in(part, text) for part in _parts_of(message)):
                self._losses["messages of which the chat template drops or changes a part"] += 1


def _parts_of(message: Message) -> list[str]:
    """Return the texts of a message; templates may put other spaces around its reasoning."""
    reasoning = (message.get(key) for key in ("reasoning_content", "thinking"))
    return [*re.split("</?think>", message["content"]), *map(str, filter(None, reasoning))]


def _is_in(part: str, text: str) -> bool:
    return part.strip() in text or json.dumps(part.strip(), ensure_ascii=False)[1:-1] in text


def _as_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)


def _as_object(arguments: Any) -> Any:
    return json.loads(arguments) if isinstance(arguments, str) else arguments


def _with_arguments(conversation: Conversation, change: Callable[[Any], Any]) -> Conversation:
    def changed(call: dict[str, Any]) -> Any:
        function = function_in(call)
        function = function | {"arguments": change(function.get("arguments") or {})}
        return call | {"function": function} if "function" in call else function

    messages = [
        one | {"tool_calls": list(map(changed, one["tool_calls"]))} if "tool_calls" in one else one
        for one in conversation.messages
    ]
    return replace(conversation, messages=messages)


def _after(prompt: list[int], ids: list[int]) -> Mask:
    """Mark the tokens from the first that is not the prompt's: one may span its end."""
    return np.arange(len(ids)) >= _num_equal(prompt, ids)


def _num_equal(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of two sequences' common beginning."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))


def _answers(
    chat: ChatTemplate, encoding: Any, conversation: Conversation, text: str, name: str
) -> Mask:
    """Mark a conversation's completion, or else its assistant's messages without a weight of 0."""
    if conversation.num_completing:
        prompt = chat.text(conversation.first(-conversation.num_completing), name, is_prompt=True)
        return _after(chat.encodings([prompt])[0].ids, encoding.ids)
    weights = {
        index: message.get("weight", 1)
        for index, message in enumerate(conversation.messages)
        if message["role"] == "assistant"
    }
    for one in conversation.messages:
        if one.get("weight", 0) not in (0, one["role"] == "assistant"):
            raise ConfigError(
                f"{name} has a message of {one['role']!r} with the weight {one['weight']!r}; give "
                f"0, or 1 for the assistant, or set task.answers_only = false"
            )
    if all(weights.values()) and len(own := chat.own_mask(conversation)) == len(encoding):
        return np.array(own, dtype=np.bool_)
    starts, stops = np.array(encoding.offsets).reshape(-1, 2).T
    mask = np.zeros(len(encoding), dtype=np.bool_)
    for index in filter(weights.get, weights):
        start, stop = _span(chat, conversation, index, text, name)
        mask |= (stops > start) & (starts < stop)
    return mask


def _span(
    chat: ChatTemplate, conversation: Conversation, index: int, text: str, name: str
) -> tuple[int, int]:
    """Return the characters of an answer in `text`: from its prompt's end to its turn's end."""
    prompt = ""
    with suppress(ConfigError):
        prompt = chat.text(conversation.first(index), name, is_prompt=True)
        answered = chat.text(conversation.first(index + 1), name)
        if text.startswith(answered) and answered.startswith(prompt):
            return len(prompt), len(answered)
    # The template writes a last turn in another way than earlier ones, as Qwen3's and Mistral's
    # do. The answer is then what changes if another one takes its place.
    marked = conversation.with_message(index, {"role": "assistant", "content": MARK})
    before, found, after = chat.text(marked, name).partition(MARK)
    if not found:
        return 0, 0
    start, stop = _num_equal(before, text), len(text) - _num_equal(after[::-1], text[::-1])
    if prompt and text.startswith(prompt):
        start = len(prompt)
    closing = chat.closing.match(text, stop)
    return start, closing.end() if closing else stop
