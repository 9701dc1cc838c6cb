"""The `file:` store: power loss, copied buckets, concurrent processes and file system limits."""

import itertools
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kit.fakes.clock import FakeClock
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.golden import golden
from tierd.base.clock import SystemClock
from tierd.base.files import Disk
from tierd.remote import crc
from tierd.remote.errors import BucketFull, BucketMissing, NotFound, PreconditionFailed, RequestRefused
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.object_keys import Keys, ObjectKind, SegmentObject
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.file import bucket_directory
from tierd.remote.stores.file.store import FileStore
from tierd.storage.fs.posix_disk import PosixDisk

PART = 1000


def open_file_store(root: Path, disk: Disk | None = None) -> FileStore:
    return FileStore(root / "bucket", disk=disk or PosixDisk(), clock=SystemClock())


def put(store: FileStore, key: str, data: bytes, **options: object) -> ObjectInfo:
    return store.put(key, data, crc32c=crc.crc32c(data), **options)  # type: ignore[arg-type]


def upload(store: FileStore, key: str, data: bytes) -> ObjectInfo:
    parts = store.begin_upload(key, {"m": "1"}, part_bytes=PART)
    for number, start in enumerate(range(0, len(data), PART), 1):
        piece = data[start : start + PART]
        parts.put_part(number, piece, crc32c=crc.crc32c(piece))
    return parts.complete()


@pytest.mark.parametrize("lost", [False, True], ids=["kill", "power cut"])
def test_crash_during_overwrite_leaves_the_old_or_new_object(tmp_path: Path, lost: bool) -> None:
    for dies_at in itertools.count(1):
        root = tmp_path / str(dies_at)
        root.mkdir()
        old = put(open_file_store(root), "a/head", b"one", metadata={"v": "1"})
        disk = PowerCutDisk(root, dies_at)
        try:
            put(open_file_store(root, disk), "a/head", b"two", metadata={"v": "2"}, if_match=old.etag)
        except PowerCut:
            if lost:
                disk.lose_unsynced()
            body = open_file_store(root).get("a/head")
            assert body in (b"one", b"two")
            info, again = open_file_store(root).get_with_info("a/head")
            assert again == body
            assert info.crc32c in (None, crc.crc32c(body))
            assert info.metadata in (None, {"v": "1"} if body == b"one" else {"v": "2"})
            assert open_file_store(root).head("a/head").etag == info.etag
            put(open_file_store(root), "a/head", b"three", if_match=info.etag)
            assert [found.key for found in open_file_store(root).list("")] == ["a/head"]
        else:
            disk.lose_unsynced()
            assert open_file_store(root).get_with_info("a/head")[0].metadata == {"v": "2"}
            assert open_file_store(root).get("a/head") == b"two"
            return


@pytest.mark.parametrize("create", [put, upload])
def test_crash_during_create_leaves_a_complete_object_or_none(tmp_path: Path, create: object) -> None:
    data = bytes(range(256)) * 10
    for dies_at in itertools.count(1):
        root = tmp_path / str(dies_at)
        root.mkdir()
        disk = PowerCutDisk(root, dies_at)
        try:
            create(open_file_store(root, disk), "t/0/x.log", data)  # type: ignore[operator]
        except PowerCut:
            disk.lose_unsynced()
            store = open_file_store(root)
            keys = [found.key for found in store.list("t/")]
            assert keys == [] or store.get("t/0/x.log") == data
            for left in store.list_uploads(""):
                store.abort_upload(left.key, left.upload_id)
            assert create(store, "t/0/x.log", data).size == len(data)  # type: ignore[operator]
            assert store.get("t/0/x.log") == data
        else:
            disk.lose_unsynced()
            assert open_file_store(root).head("t/0/x.log").crc32c == crc.crc32c(data)
            assert list(open_file_store(root).list_uploads("")) == []
            return


def test_delete_survives_power_loss(tmp_path: Path) -> None:
    put(open_file_store(tmp_path), "a/b/c", b"x")
    disk = PowerCutDisk(tmp_path)
    open_file_store(tmp_path, disk).delete(["a/b/c"])
    disk.lose_unsynced()
    assert list(open_file_store(tmp_path).list("")) == []
    assert list(open_file_store(tmp_path).list_folders("")) == []


def test_full_disk_raises_bucket_full_until_space_is_freed(tmp_path: Path) -> None:
    disk = PowerCutDisk(tmp_path, capacity_bytes=100)
    store = open_file_store(tmp_path, disk)
    with pytest.raises(BucketFull):
        put(store, "k", b"x" * 200)
    disk.capacity_bytes = None
    put(store, "k", b"x" * 200)
    assert list((tmp_path / "bucket" / ".tierd-meta" / "tmp").iterdir()) == []


@pytest.mark.parametrize("variant", ["plain", "plain-chunks", "txn"])
def test_a_plain_copy_of_an_aiven_bucket_opens(variant: str) -> None:
    """The copy is read unchanged, and nothing is written to it."""
    store = FileStore(
        golden("aiven") / f"bucket-{variant}", disk=PowerCutDisk(Path("/nonexistent"), 1), clock=FakeClock()
    )
    keys = Keys("tier/")
    segments = 0
    for info in store.list("tier/"):
        parsed = keys.parse(info.key)
        assert isinstance(parsed, SegmentObject)
        assert store.head(info.key) == info
        assert info.metadata is None
        if parsed.kind is ObjectKind.MANIFEST:
            manifest = parse_manifest(store.get(info.key), info.key)
            log = store.head(keys.segment(parsed.name, ObjectKind.LOG))
            assert len(store.get(log.key, 10, manifest.size_bytes, if_match=log.etag)) == manifest.size_bytes - 10
            segments += 1
    assert segments >= 3
    (folder,) = store.list_folders("tier/")
    (partition,) = store.list_folders(folder)
    assert partition.endswith("/0/")


def test_etags_survive_a_copy_and_the_loss_of_the_meta_files(tmp_path: Path) -> None:
    small, big = b"small", b"big" * 500_000
    store = open_file_store(tmp_path)
    infos = {key: put(store, key, data) for key, data in (("s", small), ("b", big))}
    shutil.copytree(tmp_path / "bucket", tmp_path / "moved" / "bucket", copy_function=shutil.copyfile)
    moved = open_file_store(tmp_path / "moved")
    for key, info in infos.items():
        assert moved.head(key).etag == info.etag
    shutil.rmtree(tmp_path / "moved" / "bucket" / ".tierd-meta")
    bare = open_file_store(tmp_path / "moved")
    for key, info in infos.items():
        assert bare.head(key).crc32c is None
        assert bare.get(key, 0, 2, if_match=info.etag) == bare.get(key)[:2]
        with pytest.raises(PreconditionFailed):
            bare.get(key, if_match=info.etag.replace(info.etag[1], "e" if info.etag[1] != "e" else "f", 1))
    put(bare, "s", b"later", if_match=infos["s"].etag)


def test_file_changed_externally_gets_a_new_etag(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    info = put(store, "k", b"aaaa", metadata={"m": "1"})
    (tmp_path / "bucket" / "k").write_bytes(b"bbbb")
    assert store.head("k").metadata is None
    with pytest.raises(PreconditionFailed):
        store.get("k", if_match=info.etag)


def test_unmounted_bucket_raises_bucket_missing(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    assert list(store.list("")) == []
    put(store, "k", b"x")
    (tmp_path / "bucket").rename(tmp_path / "unmounted")
    for operation in (
        lambda: store.get("k"),
        lambda: list(store.list("")),
        lambda: put(store, "k", b""),
        lambda: store.delete(["k"]),
    ):
        with pytest.raises(BucketMissing):
            operation()
    (tmp_path / "unmounted").rename(tmp_path / "bucket")
    assert store.get("k") == b"x"


def test_bucket_unmounted_during_a_write_is_not_recreated(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    put(store, "k", b"x")
    folders = store._folders
    with folders.locked("k"):
        tmp = folders.new_tmp()
        folders.write_tmp(tmp, b"y")
        (tmp_path / "bucket").rename(tmp_path / "unmounted")
        with pytest.raises(BucketMissing):
            folders.name(tmp, folders.data("new/k"))
    for late in (folders.new_tmp, lambda: folders.locked("k").__enter__()):
        with pytest.raises(BucketMissing):
            late()
    assert not (tmp_path / "bucket").exists()


def test_threads_can_create_a_new_bucket_concurrently(tmp_path: Path) -> None:
    for turn in range(30):
        store = open_file_store(tmp_path / str(turn))
        gate = threading.Barrier(6)

        def act(number: int, store: FileStore = store, gate: threading.Barrier = gate) -> str:
            gate.wait()
            return put(store, f"a/{number}", b"x").key

        with ThreadPoolExecutor(6) as pool:
            assert len(set(pool.map(act, range(6)))) == 6


def test_foreign_files_are_not_listed(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    put(store, "t/a", b"x")
    (tmp_path / "bucket" / "t" / "a~").write_bytes(b"an editor's")
    (tmp_path / "bucket" / "empty").mkdir()
    assert [found.key for found in store.list("")] == ["t/a"]
    assert list(store.list_folders("")) == ["t/"]


@pytest.mark.parametrize("key", ["", "/a", "a/", "a//b", "a/../b", ".", "x~", ".tierd-meta/x", "nul\0"])
def test_keys_that_are_invalid_file_names_are_refused(tmp_path: Path, key: str) -> None:
    store = open_file_store(tmp_path)
    with pytest.raises(RequestRefused):
        put(store, key, b"x")
    with pytest.raises(NotFound):
        store.get(key)
    assert store.delete([key])[0].refused is None


def test_key_cannot_be_both_an_object_and_a_folder(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    put(store, "a", b"x")
    with pytest.raises(RequestRefused, match="KeyConflict"):
        put(store, "a/b", b"x")
    put(store, "c/d", b"x")
    with pytest.raises(RequestRefused, match="KeyConflict"):
        put(store, "c", b"x")
    store.delete(["c"])
    assert store.get("c/d") == b"x"


def test_old_temporary_files_and_keyless_uploads_are_removed(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    put(store, "k", b"x")
    left = [tmp_path / "bucket" / ".tierd-meta" / "tmp" / name for name in ("old", "new")]
    for path in left:
        path.write_bytes(b"?")
    upload = store.begin_upload("u")
    empty = [tmp_path / "bucket" / ".tierd-meta" / "uploads" / name for name in ("old", "new")]
    for folder in empty:
        folder.mkdir()
    (empty[0] / "info.json").touch()
    for path in (left[0], empty[0], empty[0].with_name(upload.upload_id)):
        os.utime(path, (1, 1))
    put(open_file_store(tmp_path), "k", b"y")
    assert [path.exists() for path in (*left, *empty)] == [False, True, False, True]
    assert [info.upload_id for info in store.list_uploads("")] == [upload.upload_id]


def test_a_short_part_before_the_last_is_refused(tmp_path: Path) -> None:
    parts = open_file_store(tmp_path).begin_upload("k", part_bytes=PART)
    for number, size in ((1, PART - 1), (2, PART)):
        parts.put_part(number, bytes(size), crc32c=crc.crc32c(bytes(size)))
    with pytest.raises(RequestRefused, match="short"):
        parts.complete()
    with pytest.raises(RequestRefused):
        parts.put_part(3, bytes(PART + 1), crc32c=crc.crc32c(bytes(PART + 1)))


INCREMENTS = """
import sys
from pathlib import Path
from tierd.base.clock import SystemClock
from tierd.remote import crc
from tierd.remote.errors import PreconditionFailed
from tierd.remote.stores.file.store import FileStore
from tierd.storage.fs.posix_disk import PosixDisk

store = FileStore(Path(sys.argv[1]), disk=PosixDisk(), clock=SystemClock())
for _ in range(20):
    while True:
        info, body = store.get_with_info("count")
        new = b"%d" % (int(body) + 1)
        try:
            store.put("count", new, crc32c=crc.crc32c(new), if_match=info.etag)
        except PreconditionFailed:
            continue
        break
"""


def test_compare_and_swap_across_processes_loses_no_update(tmp_path: Path) -> None:
    put(open_file_store(tmp_path), "count", b"0")
    command = [sys.executable, "-c", INCREMENTS, str(tmp_path / "bucket")]
    workers = [subprocess.Popen(command) for _ in range(3)]
    assert [worker.wait(timeout=60) for worker in workers] == [0, 0, 0]
    assert open_file_store(tmp_path).get("count") == b"60"


parts = st.text(st.characters(codec="utf-8", exclude_characters="/\0"), min_size=1, max_size=300).filter(
    lambda part: part not in (".", "..") and not part.endswith("~")
)


@given(st.lists(parts, min_size=1, max_size=4))
def test_key_components_map_to_valid_reversible_file_names(found: list[str]) -> None:
    key = "k/" + "/".join(found)
    pieces = bucket_directory.path_parts(key)
    assert all(1 <= len(os.fsencode(piece)) <= 255 for piece in pieces)
    joined = b"/".join(os.fsencode(piece) for piece in pieces).replace(b"~/", b"")
    assert joined == os.fsencode(key) or b"~/" in os.fsencode(key)


NAMES = ["a", "a-b", "a.", "b", "n" * 241, "n" * 500]


@settings(max_examples=40, deadline=None)
@given(
    st.sets(
        st.lists(st.sampled_from(["a", "a-b", "a.", "b", "n" * 241, "n" * 500]), min_size=1, max_size=3).map("/".join)
    ),
    st.sampled_from(["", "a", "a/", "a-", "b/a", "n", "n" * 241 + "/"]),
    st.sampled_from([None, "a", "a/", "a/b", "a-b/a", "n" * 241]),
)
def test_listing_matches_s3_semantics(
    tmp_path_factory: pytest.TempPathFactory, keys: set[str], prefix: str, after: str | None
) -> None:
    keys = {key for key in keys if not any(other.startswith(key + "/") for other in keys)}
    store = open_file_store(tmp_path_factory.mktemp("listing"))
    for key in keys:
        put(store, key, b"")
    expected = sorted(key for key in keys if key.startswith(prefix) and (after is None or key > after))
    assert [found.key for found in store.list(prefix, after)] == expected
    tails = {key[len(prefix) :] for key in keys if key.startswith(prefix)}
    assert list(store.list_folders(prefix)) == sorted({prefix + t[: t.index("/") + 1] for t in tails if "/" in t})
    store.delete(sorted(keys))
    assert list(store.list("")) == []


def test_bucket_unmounted_during_a_listing_raises_bucket_missing(tmp_path: Path) -> None:
    store = open_file_store(tmp_path)
    for key in ("a/1", "b/1"):
        put(store, key, b"x")
    listed = store.list("")
    assert next(listed).key == "a/1"
    (tmp_path / "bucket").rename(tmp_path / "away")
    with pytest.raises(BucketMissing):
        list(listed)


def test_removal_of_abandoned_files_spares_writes_in_progress(tmp_path: Path) -> None:
    written, proceed = threading.Event(), threading.Event()

    class StallingDisk(PosixDisk):
        def fsync_file(self, path: Path) -> None:
            written.set()
            assert proceed.wait(60)

    store = open_file_store(tmp_path)
    parts = store.begin_upload("parts", part_bytes=PART)
    parts.put_part(1, b"x", crc32c=crc.crc32c(b"x"))
    with ThreadPoolExecutor() as threads:
        writing = threads.submit(put, open_file_store(tmp_path, StallingDisk()), "key", b"kept")
        assert written.wait(60)
        (crashed := tmp_path / "bucket/.tierd-meta/tmp/crashed").write_bytes(b"x")
        threading.Timer(0.2, proceed.set).start()
        store.remove_abandoned_files()
        writing.result()
    parts.complete()
    assert (crashed.exists(), store.get("key"), store.get("parts")) == (False, b"kept", b"x")
