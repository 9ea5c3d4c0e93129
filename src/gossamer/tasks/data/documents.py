"""Documents, which are texts or conversations, and how a table's row becomes one.

A document is taken from a single column, or from those of a known form of rows (`RowReader`). The
messages and tools of ShareGPT, Alpaca and OpenAI get the form that chat templates take.
"""

import json
import re
import reprlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, TypeGuard

from gossamer.core.checks import RECORD_MAX, parse_nested, shortened

Message = dict[str, Any]
"""It has the strings "role" and "content", and may have other keys."""
_ROLES = {
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
    **dict.fromkeys(("model", "bot", "chatgpt"), "assistant"),
}
_CALLING_ROLES = ("function_call", "tool_call")
# The parts that a row may have beside its messages, or its question and answer, and their columns.
_OF_CONVERSATIONS = {"system": ("system", "system_prompt"), "tools": ("tools", "functions")}
_OF_QUESTIONS = {"input": ("input", "context"), "history": ("history",)}
_MEDIA = ("image", "images", "video", "videos", "audio", "audios")
_VERDICTS = ("label", "kto_tag")
_NOTHING: tuple[object, ...] = (None, "", "[]", [])
_UNREAD_MAX = 100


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
_CHAT_COLUMNS = ("messages", "conversations", "conversation")
_QUESTION_COLUMNS = ("instruction", "prompt", "question", "query", "problem", "input")
_ANSWER_COLUMNS = ("output", "completion", "response", "solution", "answer")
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


def _find_column(column: str, names: Collection[str]) -> str | None:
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


def _no_document(row: Mapping[str, Any], column: str, where: str) -> ValueError:
    """Return the error for a row that lacks the column with the documents."""
    return ValueError(f"{where} has no text in the column {column!r}; {_advice(row)}")


def value_in(row: Mapping[str, Any], name: str, where: str) -> str | list[dict[str, Any]]:
    """Return the text or the messages in a column. Raises `ValueError` for anything else."""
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
        return value
    raise ValueError(
        f"{where} has no text in the column {name!r}, but {shown(value)}; {_advice(row)}"
    )


def _is_list_of_objects(value: object) -> TypeGuard[list[dict[str, Any]]]:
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
    for part in content if _is_list_of_objects(content) else ():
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
        for usual in (_QUESTION_COLUMNS, _ANSWER_COLUMNS)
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
        if value and _is_list_of_objects(value) and {"role", "from"} & set(value[0]):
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


def _messages_of(given: list[Any], where: str) -> list[Message]:
    """Return messages with the usual roles, and calls as `tool_calls`. Raises `ValueError`."""
    parse_nested(lambda _: given, "")  # for its limit: a chat template would recurse
    return [_message(one, where) for one in _objects(given, "messages", where)]


def _message(given: Message, where: str) -> Message:
    given = given | _of_typed_parts(given.get("content"), where)
    if "loss_weight" in given:
        given["weight"] = given.pop("loss_weight")
    if call := given.pop("function_call", None):  # OpenAI's earlier form
        given["tool_calls"] = [_function(call)]
    message = _message_of(given, where)
    message["role"] = _ROLES.get(message["role"], message["role"])
    if message["role"] in _CALLING_ROLES:
        calls = [_function(one) for one in _objects(message["content"], "tool calls", where)]
        message |= {"role": "assistant", "content": "", "tool_calls": calls}
    if calls := _objects(message.pop("tool_calls", None), "tool calls", where):
        message["tool_calls"] = calls
    for call in calls:
        function = function_in(call)
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise ValueError(f"{where} has the tool call {shown(call)}; each needs a 'name'")
        _objects(function.get("arguments"), "a tool call's arguments", where)
    return message


def _of_typed_parts(content: object, where: str) -> Message:
    """Return the keys of a message for LLaMA-Factory's parts {"type": ..., "value": ...}."""
    if not _is_list_of_objects(content):
        return {}
    values: dict[str, list[str]] = {"text": [], "reasoning": [], "tool_call": []}
    for part in content:
        if str(part.get("type")) not in values or not isinstance(part.get("value"), str):
            return {}
        values[part["type"]].append(part["value"])
    calls = [_function(one) for one in _objects(values["tool_call"], "tool calls", where)]
    others = {"reasoning_content": "".join(values["reasoning"]), "tool_calls": calls}
    return {"content": "".join(values["text"]), **{k: v for k, v in others.items() if v}}


def function_in(call: dict[str, Any]) -> Any:
    """Return the object with a tool call's name and arguments."""
    return call.get("function", call)


def _tools_of(value: Any, where: str, *, are_bare: bool) -> list[dict[str, Any]] | None:
    """Return the descriptions of a row's tools, if any. Raises `ValueError`.

    Args:
        are_bare: its form has them without the object {"type": "function"} around each.
    """
    tools = _objects(parse_nested(lambda _: value, ""), "tools", where)
    return [_function(tool) if are_bare else tool for tool in tools] or None


def _history_of(value: Any, where: str) -> list[Message]:
    """Return the messages of Alpaca's column "history". Raises `ValueError`."""
    turns = _parsed_if_json(value) or []
    if _is_list_of_objects(turns):
        return turns
    if not isinstance(turns, list) or any(not isinstance(t, list) or len(t) != 2 for t in turns):
        raise ValueError(f"{where} has the history {shown(value)}; give [[question, answer], ...]")
    return [
        {"role": role, "content": content}
        for turn in turns
        for role, content in zip(("user", "assistant"), turn, strict=True)
    ]


def _function(bare: Any) -> dict[str, Any]:
    is_wrapped = isinstance(bare, dict) and "function" in bare
    return dict(bare) if is_wrapped else {"type": "function", "function": bare}


def _objects(value: Any, what: str, where: str) -> list[dict[str, Any]]:
    """Return an object or a list of them, which may be written as JSON, as a list."""
    found = _parsed_if_json(value) or []
    found = [_parsed_if_json(one) for one in found] if isinstance(found, list) else [found]
    if not _is_list_of_objects(found):
        raise ValueError(f"{where} has {shown(value)} as {what}; write them as JSON objects")
    return found


def _parsed_if_json(value: Any) -> Any:
    try:
        return parse_nested(json.loads, value) if isinstance(value, str) else value
    except json.JSONDecodeError:
        return value


class RowReader:
    """Makes documents of rows, and keeps the names of the columns that are not in them.

    Args:
        column: the setting of that name. Its default stands for all usual forms.
        prefers_answers: questions and answers are read even if there is a column "text".
    """

    def __init__(self, column: str, *, prefers_answers: bool = False) -> None:
        self.column = column
        self.prefers_answers = prefers_answers
        self.unread: set[str] = set()

    def knows(self, names: Collection[str]) -> bool:
        """Return whether a table with these columns has documents."""
        return bool(self._parts(names))

    def columns(self, names: Collection[str]) -> list[str]:
        """Return the columns that `document` needs, the main one first; none if it finds none."""
        read = list(self._parts(names).values())
        if not read:
            return []
        self._note(names, read)
        telling = () if read[0].casefold() == DEFAULT_COLUMN else (*_MEDIA, *_VERDICTS)
        checked = [name for name in names if name.casefold() in telling or _is_rejected(name)]
        return list(dict.fromkeys(read + checked))

    def document(self, row: Mapping[str, Any], where: str, *, has_schema: bool = False) -> Document:
        """Return a row's document; an empty text for null. Raises `ValueError` if it has none.

        Args:
            has_schema: it is of Arrow, which gives each object the keys of all others, as null.
        """
        parts = self._parts(row)
        if not parts:
            raise _no_document(row, self.column, where)
        self._note(row, parts.values())
        if has_schema:
            row = {name: _without_nulls(value) for name, value in row.items()}
        values = {part: row[name] for part, name in parts.items()}
        if "whole" in parts:
            values["whole"] = value_in(row, parts["whole"], where)
        is_text = isinstance(values.get("whole"), str)
        self._check_purpose(row, where, is_text=is_text)
        if is_text:
            self._note(row, [parts["whole"]] if values["whole"] else row)
            return str(values["whole"])
        if _is_plain(parts, values):
            self._note(row, [parts["question"], parts["answer"]])
            return Completion(*(_text(values[part], where) for part in ("question", "answer")))
        return self._conversation(parts, values, where)

    def _conversation(self, parts: dict[str, str], values: dict[str, Any], where: str) -> Document:
        completion: list[Any] = []
        if "whole" in values:
            given = values["whole"]
        elif isinstance(values["question"], list):
            self.unread |= {parts[part] for part in _OF_QUESTIONS if part in parts}
            completion = _completion(parts["answer"], values["answer"], where)
            given = values["question"] + completion
        else:
            given = _history_of(values.get("history"), where) + _exchange(values, where)
        if not (messages := _messages_of(given, where)):
            return ""
        if system := _text(values.get("system"), where):
            if messages[0]["role"] != "system":
                messages.insert(0, {"role": "system", "content": system})
            elif messages[0]["content"] != system:
                self.unread.add(parts["system"])
        are_bare = "from" in given[0] or parts.get("tools") == "functions"
        tools = _tools_of(values.get("tools"), where, are_bare=are_bare)
        return Conversation(messages, tools, len(completion))

    def _check_purpose(self, row: Mapping[str, Any], where: str, *, is_text: bool) -> None:
        """Raise `ValueError` for a row that is meant for another kind of training."""
        is_chosen = self.column != DEFAULT_COLUMN  # such as "chosen", of preference data
        for name, value in row.items():
            if value in _NOTHING:
                continue
            is_verdict = name.casefold() in _VERDICTS and str(value).lower() in ("true", "false")
            if _is_rejected(name) and not is_chosen and not isinstance(value, int):
                kind = "preference data"
            elif is_verdict and not (is_text or is_chosen):
                kind = "preference data with good and bad answers (KTO)"
            elif name.casefold() in _MEDIA and not is_text:
                kind = "multimodal data"
            else:
                continue
            raise ValueError(f"{where} has the column {name!r}: {for_other_training(kind)}")

    def _parts(self, names: Collection[str]) -> dict[str, str]:
        return _parts_among(tuple(names), self.column, prefers_answers=self.prefers_answers)

    def _note(self, names: Collection[str], read: Collection[str]) -> None:
        if len(self.unread) < _UNREAD_MAX:
            self.unread.update(name for name in names if name not in read)


@lru_cache(maxsize=16)
def _parts_among(names: tuple[str, ...], column: str, *, prefers_answers: bool) -> dict[str, str]:
    """Return the column of each part of a row: "whole", or "answer" and "question"; and others."""
    left = {name.strip().casefold(): name for name in names}

    def take(usual: Mapping[str, tuple[str, ...]]) -> dict[str, str]:
        found = {part: next((n for n in usual[part] if n in left), None) for part in usual}
        return {part: left.pop(name) for part, name in found.items() if name}

    whole = _find_column(column, names)
    if column == DEFAULT_COLUMN and (whole is None or prefers_answers):
        if chat := take({"whole": _CHAT_COLUMNS}):
            return chat | take(_OF_CONVERSATIONS)
        pair = take({"answer": _ANSWER_COLUMNS, "question": _QUESTION_COLUMNS})
        if len(pair) == 2:
            return pair | take(_OF_QUESTIONS | _OF_CONVERSATIONS)
    return {} if whole is None else {"whole": whole} | take(_OF_CONVERSATIONS)


def _is_rejected(name: str) -> bool:
    return name.casefold() in ("rejected", "rejected_response", "rejected_messages")


def _is_plain(parts: Mapping[str, str], values: Mapping[str, Any]) -> bool:
    """Return whether a row is a prompt and its completion as texts, which get no chat template."""
    names = [parts.get(part, "").strip().casefold() for part in ("question", "answer")]
    return names == ["prompt", "completion"] and not isinstance(values["question"], list)


def _exchange(values: Mapping[str, Any], where: str) -> list[dict[str, str]]:
    """Return a row's question, with its input on a new line, and its answer, as messages."""
    if isinstance(values["answer"], list):
        raise ValueError(f"{where} has a list of answers: {for_other_training('preference data')}")
    asked = (_text(values.get(part), where) for part in ("question", "input"))
    turns = {"user": "\n".join(filter(None, asked)), "assistant": _text(values["answer"], where)}
    return [{"role": role, "content": content} for role, content in turns.items() if content]


def _completion(name: str, value: Any, where: str) -> list[Any]:
    """Return the messages that follow a prompt which is a list of messages."""
    if isinstance(value, list | dict):
        return value if isinstance(value, list) else [value]
    if name.casefold() in ("answer", "solution"):
        kind = "prompts with a reference for a reward"
        raise ValueError(f"{where} has messages and {name!r}: {for_other_training(kind)}")
    return [{"role": "assistant", "content": text}] if (text := _text(value, where)) else []


def _text(value: object, where: str) -> str:
    if isinstance(value, list | dict) or str(value).startswith(('[{"role"', "[{'role'")):
        raise ValueError(
            f"{where} has {shown(value)} where a text is needed; give a text, or lists of messages "
            f"as both 'prompt' and 'completion', in JSON Lines or Parquet"
        )
    return "" if value is None else str(value)


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(one) for key, one in value.items() if one is not None}
    return [_without_nulls(one) for one in value] if isinstance(value, list) else value
