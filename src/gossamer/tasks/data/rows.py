"""The forms of a table's rows: which columns are read, and the document that they make."""

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any

from gossamer.tasks.data.documents import (
    ANSWER_COLUMNS,
    CHAT_COLUMNS,
    DEFAULT_COLUMN,
    QUESTION_COLUMNS,
    Completion,
    Conversation,
    Document,
    find_column,
    for_other_training,
    no_document,
    shown,
    value_in,
)
from gossamer.tasks.data.messages import history_of, messages_of, tools_of

# The parts that a row may have beside its messages, or its question and answer, and their columns.
_OF_CONVERSATIONS = {"system": ("system", "system_prompt"), "tools": ("tools", "functions")}
_OF_QUESTIONS = {"input": ("input", "context"), "history": ("history",)}
_MEDIA = ("image", "images", "video", "videos", "audio", "audios")
_VERDICTS = ("label", "kto_tag")
_NOTHING: tuple[object, ...] = (None, "", "[]", [])
_UNREAD_MAX = 100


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
            raise no_document(row, self.column, where)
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
            given = history_of(values.get("history"), where) + _exchange(values, where)
        if not (messages := messages_of(given, where)):
            return ""
        if system := _text(values.get("system"), where):
            if messages[0]["role"] != "system":
                messages.insert(0, {"role": "system", "content": system})
            elif messages[0]["content"] != system:
                self.unread.add(parts["system"])
        are_bare = "from" in given[0] or parts.get("tools") == "functions"
        tools = tools_of(values.get("tools"), where, are_bare=are_bare)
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

    whole = find_column(column, names)
    if column == DEFAULT_COLUMN and (whole is None or prefers_answers):
        if chat := take({"whole": CHAT_COLUMNS}):
            return chat | take(_OF_CONVERSATIONS)
        pair = take({"answer": ANSWER_COLUMNS, "question": QUESTION_COLUMNS})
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
