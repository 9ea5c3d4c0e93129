"""Documents, which are texts or conversations, and how one is taken from a single column."""

import json
import re
import reprlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeGuard

from gossamer.core.checks import RECORD_MAX, parse_nested, shortened

Message = dict[str, Any]
"""It has the strings "role" and "content", and may have other keys."""


@dataclass(frozen=True, slots=True)
class Conversation:
    """Messages, at least one, for a chat template.

    Args:
        tools: descriptions of those that the assistant may call.
        num_completing: the last messages, which alone are the answer; 0: all of the assistant are.
    """

    messages: list[Message]
    tools: list[dict[str, Any]] | None = None
    num_completing: int = 0

    def first(self, stop: int) -> Conversation:
        """Return the conversation up to a message."""
        return Conversation(self.messages[:stop], self.tools)

    def with_message(self, index: int, new: Message) -> Conversation:
        """Return the conversation with one message replaced."""
        return replace(self, messages=[*self.messages[:index], new, *self.messages[index + 1 :]])


@dataclass(frozen=True, slots=True)
class Completion:
    """A prompt and the text that follows it, without a chat template."""

    prompt: str
    completion: str


Document = str | Conversation | Completion

DEFAULT_COLUMN = "text"
CHAT_COLUMNS = ("messages", "conversations", "conversation")
QUESTION_COLUMNS = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWER_COLUMNS = ("output", "completion", "response", "solution", "answer")
_SHAREGPT_KEYS = {"from": "role", "value": "content"}
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}


def too_long(where: str) -> ValueError:
    """Return the error for a record beyond `RECORD_MAX`."""
    return ValueError(
        f"{where} begins a record of more than {RECORD_MAX:,} characters, which is the limit; "
        f"divide it, or save the text as a .txt file, which may have any length"
    )


def for_other_training(kind: str) -> str:
    """Return what to do with a kind of data that no recipe trains on."""
    return (
        f"these are {kind}, and a recipe does supervised training on text; use a trainer of TRL "
        f"with gossamer.integrations.GossamerCallback (docs/how-to/trainer.md)"
    )


def find_column(column: str, names: Collection[str]) -> str | None:
    """Return the one of `names` that `column` means, in any letter case; None if there is none.

    The default also means a column of conversations. Raises `ValueError` if several fit.
    """
    if column in names:
        return column
    for wanted in (column, *(CHAT_COLUMNS if column == DEFAULT_COLUMN else ())):
        found = [name for name in names if name.strip().casefold() == wanted.casefold()]
        if len(found) > 1:
            raise ValueError(f"it has the columns {found}; set task.column to one of them")
        if found:
            return found[0]
    return None


def no_document(row: Mapping[str, Any], column: str, where: str) -> ValueError:
    """Return the error for a row that lacks the column with the documents."""
    return ValueError(f"{where} has no text in the column {column!r}; {_advice(row)}")


def value_in(row: Mapping[str, Any], name: str, where: str) -> str | list[dict[str, Any]]:
    """Return the text or the messages in a column. Raises `ValueError` for anything else."""
    value: Any = row[name]
    if isinstance(value, str) and value.startswith("[") and name.casefold() in CHAT_COLUMNS:
        value = _parsed(value, where)  # as CSV has to store a list
    if value is None or value == []:
        return ""
    if isinstance(value, str):
        if len(value) > RECORD_MAX:
            raise too_long(where)
        return value
    if is_list_of_objects(value):
        return value
    raise ValueError(
        f"{where} has no text in the column {name!r}, but {shown(value)}; {_advice(row)}"
    )


def is_list_of_objects(value: object) -> TypeGuard[list[dict[str, Any]]]:
    """Return whether a value is a list of JSON objects."""
    return isinstance(value, list) and all(isinstance(one, dict) for one in value)


def _parsed(value: str, where: str) -> Any:
    try:
        return parse_nested(json.loads, value)
    except json.JSONDecodeError:
        raise ValueError(
            f"{where} has messages that are not valid JSON ({shown(value)}); save the table as "
            f"JSON Lines or Parquet"
        ) from None


def message_of(given: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return a message with "role" and "content", also for ShareGPT's "from" and "value"."""
    message = {}
    for key, value in given.items():
        if value is not None:  # Parquet gives each message the keys of all others
            name = _SHAREGPT_KEYS.get(key.lower(), key.lower())
            message[name if name in ("role", "content") else key] = value
    role = message.get("role")
    content = message.get("content", "" if "tool_calls" in message else None)
    if is_list_of_objects(content) and all(isinstance(part.get("text"), str) for part in content):
        content = "".join(part["text"] for part in content)
    for part in content if is_list_of_objects(content) else ():
        if re.search("image|audio|video", kind := str(part.get("type"))):
            raise ValueError(f"{where} has {shown(kind)}: {for_other_training('multimodal data')}")
    if not isinstance(role, str) or not isinstance(content, str):
        raise ValueError(
            f"{where} has {shown(given)} among its messages; each needs a 'role' and a text as "
            f"'content' (or 'from' and 'value')"
        )
    return {**message, "role": _SHAREGPT_ROLES.get(role.lower(), role.lower()), "content": content}


def advice_for_columns(names: Collection[str]) -> str | None:
    """Return what to do about a table of which no single column is a document, if it is one."""
    known = {name.strip().casefold(): name for name in names}
    question, answer = (
        next((known[name] for name in usual if name in known), None)
        for usual in (QUESTION_COLUMNS, ANSWER_COLUMNS)
    )
    if found := [name for name in names if re.search("chosen|rejected", name.casefold())]:
        return f"it has {shown(found)}: {for_other_training('preference data')}"
    if question and answer:
        return f"to read {question!r} and {answer!r}, leave out task.column"
    if question:
        return (
            f"it has {shown(list(names))}; name the column with the answers 'output', or set "
            f"task.column to one with texts. Otherwise {for_other_training('prompts alone')}"
        )
    if known.keys() in ({"role", "content"}, _SHAREGPT_KEYS.keys()):
        return 'put the messages of each conversation in a row {"messages": [...]}'
    if "input_ids" in known and known.keys() <= {"input_ids", "attention_mask", "labels"}:
        return "tokens are not read; give the texts that they were made from"
    return None


def _advice(row: Mapping[str, Any]) -> str:
    """Return what to do about a row without the column."""
    if advice := advice_for_columns(row):
        return advice
    if "0" in row:  # pandas's index
        return 'each row must be an object of its own; in pandas use orient="records"'
    usable = [name for name, value in row.items() if isinstance(value, str)]
    for name, value in row.items():
        if value and is_list_of_objects(value) and {"role", "from"} & set(value[0]):
            usable.append(name)
        elif value and isinstance(value, list | dict) and not usable and len(row) <= 3:
            return (
                f"each row must be an object of its own (if they are in {name!r}, "
                f"`jq -c '.{name}[]' FILE` writes them so; in pandas use orient=\"records\")"
            )
    return f"set task.column to one that has ({', '.join(usable) or 'there is none'})"


def shown(value: object) -> str:
    """Return a value for a message, shortened."""
    return shortened(reprlib.repr(value))
