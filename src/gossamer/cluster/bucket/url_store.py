"""The files at a URL, by way of `fsspec`: s3://, gs://, abfs://, sftp://, file://, ...

`exists` and `isdir` of `fsspec` answer False to any error, and its `makedirs` creates buckets. So
only listings say what is there, and no folder is made in a bucket, which needs none.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

from gossamer.core.files.checkpoint_folders import STATE
from gossamer.core.redaction import scrubbed, split_query, without_secrets
from gossamer.core.shell import install_command
from gossamer.errors import ConfigError

_S3 = ("s3", "s3a")
_WITH_BUCKETS = (*_S3, "gs", "gcs", "abfs", "abfss", "az", "oss", "oci")


class UrlStore:
    """The files below a URL, by their names relative to it. For one thread at a time.

    Raises `ConfigError` if there is no package for the URL, or its server refuses the connection.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self.shown = without_secrets(url)
        self._protocol = url.partition("://")[0].rpartition("::")[2]
        if self._protocol in _S3 and self.shown != url:
            raise ConfigError(
                f"{self.shown!r}: an S3 URL has only a bucket and a path; give the keys in "
                f"AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        self._is_broken = False
        try:
            self._connect()
        except Exception as error:  # noqa: BLE001  (each protocol has errors of its own)
            reason = scrubbed(str(error), url)
            if isinstance(error, ImportError) and self._protocol in _S3:
                reason = f"it needs s3fs; install it with: {install_command('s3')}"
            cause = None if self.shown != url else error  # a traceback would print its text
            raise ConfigError(f"{self.shown!r} cannot be written to: {reason}") from cause

    def _connect(self) -> None:
        from fsspec.core import url_to_fs  # type: ignore[import-untyped]

        # The cache of instances would return the one whose connection has broken.
        self._system, location = url_to_fs(self._url, skip_instance_cache=True)
        self._root: str = location.rstrip("/")

    def parent(self) -> UrlStore:
        """Return the store one folder up, on the present connection: for use within an attempt."""
        above = copy(self)
        above._root = self._root.rpartition("/")[0]
        above.shown = split_query(self.shown)[0].rpartition("/")[0]
        return above

    def attempt[T](self, work: Callable[[], T]) -> T:
        """Call `work`, which uses this store and is repeatable; reconnect after an error.

        Servers close idle connections, so the first I/O error is followed by a second attempt.
        """
        with suppress(OSError, EOFError):
            return self._attempt_once(work)
        return self._attempt_once(work)

    def _attempt_once[T](self, work: Callable[[], T]) -> T:
        if self._is_broken:
            self._connect()
        self._is_broken = True
        result = work()
        self._is_broken = False
        return result

    def describe(self, error: BaseException) -> str:
        """Return an error's text without the URL's secrets."""
        return scrubbed(f"{type(error).__name__}: {error}", self._url)

    def names(self, folder: str = "") -> list[str]:
        """Return the names in a folder; none only if it is empty or known not to exist.

        Raises `ConfigError` if the bucket does not exist.
        """
        self._system.invalidate_cache()
        return self._list(f"{self._root}/{folder}".rstrip("/"))

    def _list(self, location: str) -> list[str]:
        try:
            paths = self._system.ls(location or "/", detail=False)
        except FileNotFoundError:
            parent, _, name = location.rpartition("/")
            if self._protocol in _WITH_BUCKETS:
                self._check_bucket()
            elif parent and name in self._list(parent):  # FTP says the same if it is forbidden
                raise OSError(f"{location} exists, but cannot be listed") from None
            return []
        return [
            path.rstrip("/").rpartition("/")[2] for path in paths if path.rstrip("/") != location
        ]

    def _check_bucket(self) -> None:
        bucket = self._root.partition("/")[0]
        try:
            with suppress(PermissionError):  # it exists, and only the run's path may be listed
                self._system.ls(bucket, detail=False)
        except FileNotFoundError:
            raise ConfigError(
                f"{self.shown!r}: there is no bucket {bucket!r}; correct its name, or create it"
            ) from None

    def read(self, name: str) -> bytes:
        """Return the content of a small file."""
        return bytes(self._system.cat_file(f"{self._root}/{name}"))

    def size(self, name: str) -> int:
        """Return the bytes of a file; 0 if its server does not tell."""
        return int(self._system.size(f"{self._root}/{name}") or 0)

    def get(self, name: str, path: Path) -> None:
        """Copy a file to this machine."""
        path.parent.mkdir(parents=True, exist_ok=True)
        self._system.get_file(f"{self._root}/{name}", str(path))

    def put(self, path: Path, name: str) -> None:
        """Copy a file to the URL."""
        target = f"{self._root}/{name}"
        if self._protocol not in _WITH_BUCKETS:
            self._system.makedirs(target.rpartition("/")[0], exist_ok=True)
        self._system.put_file(str(path), target)

    def write(self, name: str, content: bytes) -> None:
        """Write a file, so that a reader or a crash sees the old or the new content."""
        target = f"{self._root}/{name}"
        if self._protocol in _WITH_BUCKETS:
            self._system.pipe_file(target, content)
            return
        self._system.makedirs(target.rpartition("/")[0], exist_ok=True)
        self._system.pipe_file(f"{target}.partial", content)
        self._system.mv(f"{target}.partial", target)

    def files(self, folder: str) -> list[str]:
        """Return the names of all files below a folder, relative to it."""
        below = f"{self._root}/{folder}".rstrip("/")
        names = (path.removeprefix(f"{below}/") for path in self._system.find(below))
        return [name for name in names if {"", ".."}.isdisjoint(name.split("/"))]

    def move(self, name: str, folder: str) -> None:
        """Move a file or a folder into `folder`, file by file; a `state.json` last."""
        paths = self._system.find(f"{self._root}/{name}")
        for path in sorted(paths, key=lambda path: path.endswith(STATE)):
            target = f"{self._root}/{folder}{path.removeprefix(self._root)}"
            if self._protocol not in _WITH_BUCKETS:
                self._system.makedirs(target.rpartition("/")[0], exist_ok=True)
            self._system.mv(path, target)
        self.remove(name)

    def remove(self, name: str) -> None:
        """Remove a file or a folder, if it is there."""
        with suppress(FileNotFoundError):  # in a bucket a folder ends with its last file
            self._system.rm(f"{self._root}/{name}", recursive=True)

    def abort_uploads(self) -> None:
        """Abort the multipart uploads below an S3 URL: no listing shows them, but they are billed.

        Raises `PermissionError` if the keys do not allow that.
        """
        if self._protocol not in _S3:
            return
        bucket, _, prefix = f"{self._root}/".partition("/")
        page: dict[str, Any] = {"IsTruncated": True}
        while page.get("IsTruncated"):
            page = self._system.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix)
            for upload in page.get("Uploads", ()):
                which = {"Key": upload["Key"], "UploadId": upload["UploadId"]}
                self._system.call_s3("abort_multipart_upload", Bucket=bucket, **which)
