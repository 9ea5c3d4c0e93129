"""The handlers of a gRPC server without certificates, which answer only its own user."""

import os
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import unquote

import grpc
from grpc import aio

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.local_users import Endpoint, owner_of_caller

_Context = aio.ServicerContext[Any, Any]
_Behaviour = Callable[[Any, _Context], Awaitable[Any]]
_FOREIGN = "it belongs to another user; without certificates, only that user can take part"


class OwnCalls(grpc.GenericRpcHandler):
    """Wraps the `handlers` of the server at `address`; they are coroutines."""

    def __init__(self, handlers: grpc.GenericRpcHandler, address: Endpoint) -> None:
        self._handlers = handlers
        self._address = address

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the handler of a call, if it has one."""
        handler: Any = self._handlers.service(handler_call_details)
        if handler is None:
            return None
        sides = (handler.request_streaming, handler.response_streaming)
        kind = "_".join("stream" if is_streaming else "unary" for is_streaming in sides)
        return handler._replace(**{kind: self._checked(getattr(handler, kind))})

    def _checked(self, behaviour: _Behaviour) -> _Behaviour:
        async def checked(request: Any, context: _Context) -> Any:
            caller = split_address(unquote(context.peer()).partition(":")[2])  # after "ipv4:"
            owner = owner_of_caller(caller, self._address)
            if owner is None:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the caller has left")
            if owner != os.geteuid():
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, _FOREIGN)
            return await behaviour(request, context)

        return checked
