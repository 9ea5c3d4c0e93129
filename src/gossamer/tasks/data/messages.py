"""Messages and tools of ShareGPT, Alpaca and OpenAI, in the form that chat templates take."""

import json
from typing import Any

from gossamer.core.checks import parse_nested
from gossamer.tasks.data.documents import Message, is_list_of_objects, message_of, shown

_ROLES = {
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
    **dict.fromkeys(("model", "bot", "chatgpt"), "assistant"),
}
_CALLING_ROLES = ("function_call", "tool_call")


def messages_of(given: list[Any], where: str) -> list[Message]:
    """Return messages with the usual roles, and calls as `tool_calls`. Raises `ValueError`."""
    parse_nested(lambda _: given, "")  # for its limit: a chat template would recurse
    return [_message(one, where) for one in _objects(given, "messages", where)]


def _message(given: Message, where: str) -> Message:
    given = given | _of_typed_parts(given.get("content"), where)
    if "loss_weight" in given:
        given["weight"] = given.pop("loss_weight")
    if call := given.pop("function_call", None):  # OpenAI's earlier form
        given["tool_calls"] = [_function(call)]
    message = message_of(given, where)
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
    if not is_list_of_objects(content):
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


def tools_of(value: Any, where: str, *, are_bare: bool) -> list[dict[str, Any]] | None:
    """Return the descriptions of a row's tools, if any. Raises `ValueError`.

    Args:
        are_bare: its form has them without the object {"type": "function"} around each.
    """
    tools = _objects(parse_nested(lambda _: value, ""), "tools", where)
    return [_function(tool) if are_bare else tool for tool in tools] or None


def history_of(value: Any, where: str) -> list[Message]:
    """Return the messages of Alpaca's column "history". Raises `ValueError`."""
    turns = _parsed(value) or []
    if is_list_of_objects(turns):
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
    found = _parsed(value) or []
    found = [_parsed(one) for one in found] if isinstance(found, list) else [found]
    if not is_list_of_objects(found):
        raise ValueError(f"{where} has {shown(value)} as {what}; write them as JSON objects")
    return found


def _parsed(value: Any) -> Any:
    try:
        return parse_nested(json.loads, value) if isinstance(value, str) else value
    except json.JSONDecodeError:
        return value
