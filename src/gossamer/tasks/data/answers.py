"""Tokenizes examples (conversations, or prompts with completions), and marks their answers."""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossamer.errors import ConfigError
from gossamer.tasks.data.chat import MARK, ChatTemplate
from gossamer.tasks.data.documents import Completion, Conversation, Message
from gossamer.tasks.data.messages import function_in
from gossamer.tasks.data.tokenizer import Tokenizer

Mask = NDArray[np.bool_]
Encoded = tuple[list[int], Mask | None]
"""Tokens, and which of them are of an answer; None if the loss covers all."""

_KNOWN_KEYS = {"role", "content", "tool_calls", "tool_call_id"}
_KEYS_MAX = 100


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
