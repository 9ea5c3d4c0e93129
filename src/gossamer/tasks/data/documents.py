"""Documents, which are texts or conversations, and how one is taken from a table's row."""

from __future__ import annotations

import json
import reprlib
from collections.abc import Collection, Mapping
from typing import Any, TypeGuard

from gossamer.utils.limits import RECORD_MAX, parse_nested, shortened

Conversation = list[dict[str, Any]]
"""Messages, at least one. Each has the strings "role" and "content", and may have other keys."""
Document = str | Conversation

DEFAULT_COLUMN = "text"
_CHAT_COLUMNS = ("messages", "conversations", "conversation")
_QUESTION_COLUMNS = ("instruction", "prompt", "question", "query", "problem", "input")
_ANSWER_COLUMNS = ("output", "completion", "response", "answer", "solution", "chosen")
_SHAREGPT_KEYS = {"from": "role", "value": "content"}
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}


def too_long(where: str) -> ValueError:
    """Return the error for a record beyond `RECORD_MAX`."""
    return ValueError(
        f"{where} begins a record of more than {RECORD_MAX:,} characters, which is the limit; "
        f"divide it, or save the text as a .txt file, which may have any length"
    )


def find_column(column: str, names: Collection[str]) -> str | None:
    """Return the one of `names` that `column` means, in any letter case; None if there is none.

    The default also means a column of conversations. Raises `ValueError` if several fit.
    """
    if column in names:
        return column
    for wanted in (column, *(_CHAT_COLUMNS if column == DEFAULT_COLUMN else ())):
        found = [name for name in names if name.strip().casefold() == wanted.casefold()]
        if len(found) > 1:
            raise ValueError(f"it has the columns {found}; set task.column to one of them")
        if found:
            return found[0]
    return None


def columns_read(name: str, names: Collection[str]) -> list[str]:
    """Return the columns of a table that `document_of` looks at, if `name` has the documents."""
    return [name, *(other for other in ("system", "tools") if other in names and other != name)]


def document_of(row: Mapping[str, Any], column: str, where: str) -> Document:
    """Return the document in a row; an empty text for null. Raises `ValueError` if it has none."""
    name = find_column(column, row)
    if name is None:
        raise ValueError(f"{where} has no text in the column {column!r}; {_advice(row)}")
    value: Any = row[name]
    if isinstance(value, str) and value.startswith("[") and name.casefold() in _CHAT_COLUMNS:
        value = _parsed(value, where)  # as CSV has to store a list
    if value is None or value == []:
        return ""
    if isinstance(value, str):
        if len(value) > RECORD_MAX:
            raise too_long(where)
        return value
    if _is_list_of_objects(value):
        return _conversation_of(value, row, where)
    raise ValueError(
        f"{where} has no text in the column {name!r}, but {_shown(value)}; {_advice(row)}"
    )


def _is_list_of_objects(value: object) -> TypeGuard[list[dict[str, Any]]]:
    return isinstance(value, list) and all(isinstance(one, dict) for one in value)


def _parsed(value: str, where: str) -> Any:
    try:
        return parse_nested(json.loads, value)
    except json.JSONDecodeError:
        raise ValueError(
            f"{where} has messages that are no JSON ({_shown(value)}); save the table as JSON "
            f"Lines or Parquet"
        ) from None


def _conversation_of(given: list[Any], row: Mapping[str, Any], where: str) -> Conversation:
    """Return a row's messages, beginning with that of its column "system", as ShareGPT has it."""
    if row.get("tools") not in (None, "", "[]", []):
        raise ValueError(
            f"{where} has a column 'tools', which the chat template would not get; describe them "
            f"in a system message, and remove the column"
        )
    parse_nested(lambda _: given, "")  # for its limit: a chat template would recurse
    messages = [_message_of(message, where) for message in given]
    if (system := row.get("system")) and messages[0]["role"] != "system":
        messages.insert(0, _message_of({"role": "system", "content": system}, where))
    return messages


def _message_of(given: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return a message with "role" and "content", also for ShareGPT's "from" and "value"."""
    message = {}
    for key, value in given.items():
        if value is not None:  # Parquet gives each message the keys of all others
            name = _SHAREGPT_KEYS.get(key.lower(), key.lower())
            message[name if name in ("role", "content") else key] = value
    role = message.get("role")
    content = message.get("content", "" if "tool_calls" in message else None)
    if _is_list_of_objects(content) and all(isinstance(part.get("text"), str) for part in content):
        content = "".join(part["text"] for part in content)
    if not isinstance(role, str) or not isinstance(content, str):
        raise ValueError(
            f"{where} has {_shown(given)} among its messages; each needs a 'role' and a text as "
            f"'content' (or 'from' and 'value')"
        )
    return {**message, "role": _SHAREGPT_ROLES.get(role.lower(), role.lower()), "content": content}


def advice_for_columns(names: Collection[str]) -> str | None:
    """Return what to do about a table of which no single column is a document, if it is one."""
    known = {name.strip().casefold(): name for name in names}
    question, answer = (
        next((known[name] for name in usual if name in known), None)
        for usual in (_QUESTION_COLUMNS, _ANSWER_COLUMNS)
    )
    if question and answer:
        return (
            f"it has {question!r} and {answer!r}, and task.column set to either alone would lose "
            f"the other; join them in a column 'text', or in a column 'messages' as "
            f'[{{"role": "user", "content": ...}}, {{"role": "assistant", "content": ...}}]'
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
        if value and _is_list_of_objects(value) and {"role", "from"} & set(value[0]):
            usable.append(name)
        elif value and isinstance(value, list | dict) and not usable and len(row) <= 3:
            return (
                f"each row must be an object of its own (if they are in {name!r}, "
                f"`jq -c '.{name}[]' FILE` writes them so; in pandas use orient=\"records\")"
            )
    return f"set task.column to one that has ({', '.join(usable) or 'there is none'})"


def _shown(value: object) -> str:
    return shortened(reprlib.repr(value))
