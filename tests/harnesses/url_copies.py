"""Copies of a worker's folder at a URL, made on demand."""

import asyncio
from pathlib import Path

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy


def copy_of(folder: Path, url: str) -> UrlCopy:
    return UrlCopy(Home(folder, url), stem="round-")


def copy_now(copy: UrlCopy) -> None:
    copy.push()
    asyncio.run(copy.settle())
