"""Files and folders as users have them give the texts of clean JSON Lines, or a refusal."""

import bz2
import csv
import gzip
import io
import json
import lzma
import re
import socket
import sys
import tarfile
import zipfile
from compression import zstd
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import feather, parquet

from gossamer.errors import ConfigError
from gossamer.tasks.causal_lm import CausalLMSettings, CausalLMTask
from gossamer.tasks.data import corpus, documents, tables
from gossamer.tasks.data.corpus import TextFiles
from gossamer.tasks.data.files import select_files
from gossamer.tasks.data.token_files import COUNTS, open_tokens
from gossamer.tasks.data.tokenizer import Tokenizer, shipped_tokenizer
from gossamer.tasks.text import TextTask

TEXTS = ['Día 0: at seven;\nnobody waved, said "Maria".', "NA", "null", "007", " a\tb|c ", "漢 🙂"]
ROWS = [{"id": number, "text": text, "url": "u"} for number, text in enumerate(TEXTS)]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS).encode()
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ho"}]


@pytest.fixture(autouse=True)
def quiet_world(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cache of the test's own; neither the network nor the library datasets can be used."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
    monkeypatch.setitem(sys.modules, "datasets", None)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a connection"))


def as_csv(names: str = "id text url", **dialect: Any) -> str:
    out = io.StringIO()
    rows = [[row[name.lower()] for name in names.split()] for row in ROWS]
    csv.writer(out, **dialect).writerows([names.split(), *rows])
    return out.getvalue()


def as_arrow(write: Any, rows: list[Any] = ROWS, **options: Any) -> bytes:
    out = io.BytesIO()
    write(pyarrow.Table.from_pylist(rows), out, **options)
    return out.getvalue()


def write_stream(table: Any, out: io.BytesIO) -> None:
    with pyarrow.ipc.new_stream(out, table.schema) as writer:
        writer.write_table(table, max_chunksize=2)


def as_archive(kind: str) -> bytes:
    out = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(out, "w") as archive:
            archive.writestr("a.jsonl", LINES)
    else:
        with tarfile.open(fileobj=out, mode="w:gz") as tar:
            tar.addfile(tarfile.TarInfo("a.txt"))
    return out.getvalue()


def put(folder: Path, files: dict[str, bytes | str]) -> Path:
    """Write files, and return the last."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def read(data: Path, column: str = "text") -> list[Any]:
    pieces = TextFiles(select_files(data).files, column).pieces()
    return [getattr(piece.text, "messages", piece.text) for piece in pieces if piece.text]


FORMS: dict[str, bytes | str] = {
    "a.csv": as_csv(),
    "tabs.tsv": as_csv(delimiter="\t"),
    "semicolons.csv": as_csv("Id TEXT", delimiter=";").encode("utf-8-sig"),
    "bars.csv": as_csv(delimiter="|", quoting=csv.QUOTE_ALL, lineterminator="\r"),
    "declared.csv": "sep=:\r\n" + as_csv(delimiter=":"),
    "one-column.csv": as_csv("text"),
    "one-column-semicolons.csv": as_csv("text", delimiter="\t") + "\n",
    "empty-rows.csv": "\n,,\n" + as_csv() + ",,\n\n \n9,,u\n",
    "header-again.csv": as_csv() + "\ufeffid,text,url\n",
    "excel-unicode.txt": as_csv(delimiter="\t").encode("utf-16"),
    "a.csv.bz2": bz2.compress(as_csv().encode("utf-16")),
    "a.jl": LINES,
    "lines.txt": LINES,
    "no-suffix": gzip.compress(LINES),
    "a.jsonl.xz": lzma.compress(LINES),
    "frames.jsonl.zst": zstd.compress(LINES[:50]) + zstd.compress(LINES[50:]),
    "capitals.jsonl": LINES.replace(b'"text"', b'"Text"') + b'{"Text": NaN}',
    "array.json": json.dumps(ROWS),
    "indented.json": json.dumps(ROWS, indent=2, ensure_ascii=False).encode("utf-16"),
    "strings.json": json.dumps(TEXTS),
    "objects.json": "\n".join(json.dumps(row, indent=1) for row in ROWS),
    "a.parquet": as_arrow(parquet.write_table, row_group_size=4),
    "a.parquet.gz": as_arrow(parquet.write_table, compression="gzip"),
    "a.arrow": as_arrow(write_stream),
    "a.feather": as_arrow(feather.write_feather),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_has_the_same_texts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    if not re.search("parquet|arrow|feather", name):
        monkeypatch.setitem(sys.modules, "pyarrow", None)
    assert read(put(tmp_path, {name: FORMS[name]})) == TEXTS


def test_a_python_without_zstd_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("compression.zstd")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(ConfigError, match="built without zstd; unpack the file"):
        read(put(tmp_path, {"a.jsonl.zst": zstd.compress(LINES)}))


def test_json_is_read_wherever_a_block_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = put(
        tmp_path, {"a.json": json.dumps([{**r, "b": [True, -1e-5]} for r in ROWS], indent=1)}
    )
    for size in range(1, 90):
        monkeypatch.setattr(tables, "_READ_CHARACTERS", size)
        assert read(path) == TEXTS


def test_a_text_is_read_wherever_a_block_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = put(tmp_path, {"a.txt": "text, née 漢🙂🙂\r\none\rtwo\r\r\n" * 3})
    for size in range(5, 30):
        monkeypatch.setattr(corpus, "_PIECE_BYTES", size)
        assert "".join(read(path)) == "text, née 漢🙂🙂\none\ntwo\n\n" * 3


def test_conversations_in_their_usual_forms(tmp_path: Path) -> None:
    sharegpt = [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Ho"}]
    parts = [{**one, "content": [{"type": "text", "text": one["content"]}]} for one in CHAT]
    quoted = json.dumps(CHAT).replace('"', '""')
    files: dict[str, bytes | str] = {
        "a.jsonl": json.dumps({"id": "a1", "messages": CHAT}),
        "b.json": json.dumps([{"Conversations": sharegpt}]),
        "c.parquet": as_arrow(parquet.write_table, [{"messages": parts}]),
        "d.csv": f'id,messages\n1,"{quoted}"',
    }
    put(tmp_path, files)
    assert read(tmp_path) == [CHAT] * 4
    system = as_arrow(parquet.write_table, [{"system": "Be", "tools": "[]", "messages": CHAT}])
    assert read(put(tmp_path, {"other": system})) == [[{"role": "system", "content": "Be"}, *CHAT]]
    put(tmp_path, {"e.jsonl": LINES})
    with pytest.raises(ConfigError, match=r"e\.jsonl.* line 1 has a text, after conversations"):
        read(tmp_path)


REFUSED: dict[str, tuple[bytes | str, str]] = {
    "a.tar.gz": (as_archive("tar"), "it is a tar archive; unpack it"),
    "a.xlsx": (as_archive("zip"), "a zip archive or a workbook"),
    "twice.jsonl.gz": (gzip.compress(gzip.compress(LINES)), "packed twice"),
    "torn.jsonl.zst": (zstd.compress(LINES)[:-5], "cannot be unpacked"),
    "spoilt.jsonl.zst": (zstd.compress(LINES)[:4] + b"\xff" * 40, "cannot be unpacked"),
    "torn.jsonl.bz2": (bz2.compress(LINES)[:-5], "cannot be unpacked"),
    "torn.json": (json.dumps(ROWS)[:-1], "ends before its array does"),
    "torn.csv": ('id,text\n1,a\n2,"b\nc', r"the row at line 3 is not valid CSV"),
    "torn.arrow": (as_arrow(write_stream)[:-30], "cannot be read"),
    "lfs.parquet": ("version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "comma.csv": ("id,text\n1,a\n2,b, c\n", "line 3 has 3 values, and the header 2"),
    "break.csv": ("id,text\n1,a\nb\n", "line 3 has 1 values, and the header 2"),
    "other.csv": ("id;body\n1;a\n", "'id;body' has no 'text'; set task.column"),
    "title.csv": ("Report\n" + as_csv(), "its first row must name the columns"),
    "twice.csv": ("text,text\na,b\n", "several columns 'text'"),
    "latin.csv": ("text\na\nnée".encode("cp1252"), "line 3 is not in UTF-8"),
    "wrapped.json": (json.dumps({"data": ROWS}), r"jq -c '\.data\[\]'"),
    "bare.jsonl": (json.dumps(CHAT), 'put the messages of each conversation in a row {"messages"'),
    "tokens.jsonl": ('{"input_ids": [1, 2]}', "tokens are not read; give the texts"),
    "index.json": ('{"0": {"text": "a"}, "1": {}, "2": {}, "3": {}}', 'orient="records"'),
    "arrays.jsonl": (json.dumps(ROWS) + "\n[]", "line 2 follows an array"),
    "broken.jsonl": (LINES + b"{'text': 1}\n" + LINES, "line 7 is not valid JSON"),
    "roles.jsonl": ('{"messages": [{"content": "a"}]}', "each needs a 'role'"),
    "tools.jsonl": (json.dumps({"messages": CHAT, "tools": "a saw"}), "'a saw' as tools"),
    "deep.jsonl": ('{"text": ' + "[" * 200_000, "line 1: lists and tables are nested"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_file_that_would_be_misread_is_refused(tmp_path: Path, name: str) -> None:
    content, message = REFUSED[name]
    with pytest.raises(ConfigError, match=f"{name}.*{message}|{name}' {message}"):
        read(put(tmp_path, {name: content}))


def test_a_record_beyond_the_limit_is_refused_before_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The packed files are torn, which a reader would notice if it went on."""
    for module in (documents, tables):
        monkeypatch.setattr(module, "RECORD_MAX", 1000)
    monkeypatch.setattr(tables, "RECORD_LINES_MAX", 100)
    monkeypatch.setattr(tables, "_READ_CHARACTERS", 20)
    monkeypatch.setattr(tables, "_LONG_CHARACTERS", 50)
    starts = {"a.jsonl": b'"a"\n{"text": "', "a.json": b'["a",\n"', "a.csv": b"text\n"}
    for name, start in starts.items():
        path = put(tmp_path, {f"{name}.gz": gzip.compress(start + b"a" * 10**6)[:-9]})
        with pytest.raises(ConfigError, match="line 2 begins a record of more than 1,000 char"):
            read(path)
    with pytest.raises(ConfigError, match="line 2 begins a record of more than 100 lines"):
        read(put(tmp_path, {"b.csv": 'text\n"' + "\n" * 200}))
    for write in (parquet.write_table, write_stream):
        with pytest.raises(ConfigError, match=r"row 1 .*more than 1,000 characters"):
            read(put(tmp_path, {"a": as_arrow(write, [{"text": "a" * 2000}])}))
    rows = [{"text": "a" * size, "b": list(range(30))} for size in range(1, 700, 9)]
    for indent in (None, 1):
        lines = "\n".join(json.dumps(row, indent=indent) for row in rows)
        for content in (lines, json.dumps(rows, indent=indent)):
            assert read(put(tmp_path, {"c.json": content})) == [row["text"] for row in rows]
    assert len(read(put(tmp_path, {"c.csv": "text\n" + f"{'a' * 990}\n" * 200}))) == 200


@pytest.mark.parametrize(
    ("wanted", "others"),
    [
        ("0.jsonl 1.jsonl.zst b.csv notes.txt", "._0.jsonl .git a.pdf __MACOSX"),
        ("data/train-0.jsonl.zst", "README.md LICENSE.txt data/test-0.parquet data/val.csv"),
        ("train.txt", "README.md test.txt wiki.valid.txt"),
        ("training_data/more.csv training_data/train.csv", "training_data/test.csv"),
        ("data.jsonl", "dev.jsonl dataset_info.json"),
        ("train-00000-of-00001.parquet", "unsupervised-00000-of-00001.parquet"),
        (
            "train/data-00000-of-00001.arrow",
            "dataset_dict.json train/state.json train/dataset_info.json train/cache-1f.arrow "
            "test/data-00000-of-00001.arrow",
        ),
        ("README.md contest.md dev/setup.md the_latest.txt", ""),
    ],
)
def test_the_files_of_a_folder(tmp_path: Path, wanted: str, others: str) -> None:
    put(tmp_path, dict.fromkeys(f"{wanted} {others}".split(), b""))
    chosen = select_files(tmp_path)
    assert chosen.files == [tmp_path / name for name in wanted.split()]
    _, _, left_out = chosen.describe().partition("left out: ")
    assert all(name in left_out for name in others.split())


def test_missing_shards_are_counted(tmp_path: Path) -> None:
    put(tmp_path, {f"train-0000{number}-of-00003.parquet": b"" for number in (0, 2)})
    assert "; only 2 of the 3 shards of train" in select_files(tmp_path).describe()
    put(tmp_path, {"train-00001-of-00003.parquet": b""})
    assert "shards of" not in select_files(tmp_path).describe().replace(str(tmp_path), "")


def test_a_readme_alone_is_not_trained_on(tmp_path: Path) -> None:
    put(tmp_path, {"README.md": "# Card", "data/train.zip": b""})
    with pytest.raises(ConfigError, match=r"no files to train on; left out: data/train\.zip"):
        select_files(tmp_path)


def test_links_are_followed_and_broken_ones_refused(tmp_path: Path) -> None:
    put(tmp_path, {"elsewhere/a.jsonl": LINES, "data/b.jsonl": LINES})
    (tmp_path / "data/linked").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "data/loop").symlink_to(tmp_path / "data")
    assert read(tmp_path / "data") == TEXTS * 2
    (tmp_path / "data/c.jsonl").symlink_to(tmp_path / "gone")
    with pytest.raises(ConfigError, match=r"c\.jsonl' cannot be read"):
        read(tmp_path / "data")


def test_a_glob_is_found_beside_the_recipe(tmp_path: Path) -> None:
    base = tmp_path / "run [1]"
    put(base, dict.fromkeys(["d/a/1.jsonl", "d/2.jsonl", "d/test.jsonl", "d/3.csv", "p-0"], LINES))
    for pattern, names in {"d/**/*.jsonl": ["d/2.jsonl", "d/a/1.jsonl"], "p-*": ["p-0"]}.items():
        settings = CausalLMSettings(data=pattern).located(base)
        assert settings.located(tmp_path).files() == {"data": [base / name for name in names]}
    with pytest.raises(ConfigError, match=r"task\.data: no file .*'d/\*\.txt'"):
        CausalLMSettings(data="d/*.txt").located(base)


def test_a_run_says_what_it_has_read(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    put(tmp_path, {"README.md": "# Card", "train.csv": as_csv() + "9,,u\n", "test.csv": as_csv()})
    tokenizer = Tokenizer(shipped_tokenizer())
    expected = [id_ for text in TEXTS for id_ in (*tokenizer.encode(text), tokenizer.end)]
    for _ in ("computed", "cached"):
        assert CausalLMTask(data=tmp_path).read().tolist() == expected
        assert capsys.readouterr().err == (
            f"data: 6 texts (and 1 empty), {len(expected)} tokens from 1 file in {tmp_path} "
            f"(train.csv); left out: README.md (describes the data); test.csv (not the training "
            f"split); columns that are not read: 'id', 'url'\n"
        )


def test_the_task_text_says_that_it_has_a_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert TextTask(data=put(tmp_path, {"a.txt": "one\rtwo\r"})).read().tobytes() == b"one\ntwo\n"
    assert capsys.readouterr().err == f"data: 1 text, 8 bytes from {tmp_path / 'a.txt'}\n"
    for name in ("a.csv", "a.jl", "no-suffix"):
        TextTask(data=put(tmp_path, {name: FORMS[name]})).read()
        assert re.search(f"warning: {name} is a table .*causal_lm", capsys.readouterr().err)
    with pytest.raises(ConfigError, match=r"Parquet or Arrow, which .*causal_lm"):
        TextTask(data=put(tmp_path, {"a.parquet": FORMS["a.parquet"]})).read()


@pytest.mark.parametrize(
    ("name", "content", "text"),
    [("a.txt", "one\rtwo", "one\ntwo"), ("a.jl", '{"text": "a"}', "a"), ("a.csv", "text\na", "a")],
)
def test_cached_tokens_of_a_misreading_are_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, content: str, text: str
) -> None:
    """The cache is made as it was when all of these were plain text."""
    path = put(tmp_path, {name: content})
    tokenizer = Tokenizer(shipped_tokenizer())
    with monkeypatch.context() as earlier:
        earlier.setattr(corpus, "format_of", lambda *_: corpus.Format.TEXT)
        earlier.setattr(corpus, "SUFFIXES", {})
        earlier.setattr(corpus, "with_newlines", bytes)
        folder = CausalLMTask(data=path).tokens
    (folder / COUNTS).unlink()
    assert tokenizer.decode(open_tokens(folder).tolist()) == content
    assert tokenizer.decode(CausalLMTask(data=path).read().tolist()) == text
