"""Serves a page on loopback, to requests that have its token."""

import secrets
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from gossamer.errors import GossamerError
from gossamer.report.page import Page

_HERE = "127.0.0.1"


class PageServer(ThreadingHTTPServer):
    """Serves the newest page of a run.

    The token keeps out other users of the machine. The check of the Host header keeps out pages of
    other sites, which could otherwise send requests through the reader's browser.

    Args:
        page: makes the newest page.
        port: 0: any that is free.
    """

    daemon_threads = True

    def __init__(self, page: Callable[[], Page], port: int = 0) -> None:
        self.page = page
        self._token = secrets.token_urlsafe(16)
        super().__init__((_HERE, port), _Handler)

    @property
    def url(self) -> str:
        """Return the address to open."""
        return f"http://{_HERE}:{self.server_port}/?token={self._token}"

    def allows(self, host: str, token: str) -> bool:
        """Return whether a request with this host and token may see the run."""
        names = {f"{name}:{self.server_port}" for name in (_HERE, "localhost")}
        return host in names and secrets.compare_digest(token.encode(), self._token.encode())


class _Handler(BaseHTTPRequestHandler):
    server: PageServer

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        token = parse_qs(url.query).get("token", [""])[0]
        if not self.server.allows(self.headers.get("Host", ""), token):
            self._answer(HTTPStatus.FORBIDDEN, "text/plain", "open the address with its token")
            return
        try:
            if url.path == "/":
                self._answer(HTTPStatus.OK, "text/html", self.server.page().html())
            elif url.path == "/data":
                self._answer(HTTPStatus.OK, "application/json", self.server.page().news())
            else:
                self._answer(HTTPStatus.NOT_FOUND, "text/plain", "there is nothing here")
        except GossamerError as error:
            self._answer(HTTPStatus.SERVICE_UNAVAILABLE, "text/plain", str(error))

    def _answer(self, status: HTTPStatus, kind: str, text: str) -> None:
        content = text.encode("utf-8")
        self.send_response(status)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("Referrer-Policy", "no-referrer")
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing: a page that polls every two seconds would fill the terminal."""
