"""Text files as people and their programs save them."""

import codecs
from pathlib import Path

import pytest

from gossamer.core.files.text_files import find_file, read_text

TEXT = 'name = "Zürich"\nnumber = 1\n'


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
    ],
    ids=["plain", "mark", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "windows", "old-mac"],
)
def test_the_same_text_is_read_whatever_program_saved_it(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "file").write_bytes(content)
    assert read_text(tmp_path / "file") == TEXT


def test_another_encoding_is_refused_with_its_line(tmp_path: Path) -> None:
    """Which code page it is cannot be known."""
    (tmp_path / "file").write_bytes(("# sites\r\n" + TEXT).encode("cp1252"))
    message = r"^line 2 is not in UTF-8 \(at b'name = \"Z\\xfc'\); save the file as text in UTF-8$"
    with pytest.raises(ValueError, match=message):
        read_text(tmp_path / "file")


def test_files_are_found_beside_the_recipe_then_in_the_working_directory_and_at_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("recipe", "here", "home"):
        (tmp_path / folder).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "here")
    places = [tmp_path / "recipe/a.txt", tmp_path / "here/b.txt", tmp_path / "home/c.txt"]
    for place in (*places, tmp_path / "here/a.txt"):
        place.write_text("")
    found = [find_file(name, tmp_path / "recipe") for name in ("a.txt", "b.txt", "~/c.txt")]
    assert found == places
    assert (
        find_file("c.txt", tmp_path) is None and find_file("~nobody-here/c.txt", tmp_path) is None
    )
