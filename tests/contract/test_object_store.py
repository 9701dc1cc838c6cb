"""The `ObjectStore` contract, tested against every backend."""

import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.remote import crc, object_keys
from tierd.remote.errors import NotFound, PreconditionFailed, RequestRefused, TransferCorrupted
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import PIECE_BYTES, FileRange, ObjectInfo, ObjectStore
from tierd.remote.stores.azure.store import AzureStore
from tierd.remote.stores.s3.store import S3Store

PART = 5 * 1024 * 1024
RACERS = 8


def put(store: ObjectStore, key: str, data: bytes, **options: object) -> ObjectInfo:
    return store.put(key, data, crc32c=crc.crc32c(data), **options)  # type: ignore[arg-type]


def keys_of(store: ObjectStore, prefix: str, start_after: str | None = None) -> list[str]:
    return [info.key for info in store.list(prefix, start_after)]


def race(times: int, act: Callable[[int], object]) -> list[object]:
    """Run *act* in concurrent threads and return their results. PreconditionFailed becomes None."""
    results: list[object] = [None] * times
    gate = threading.Barrier(times)

    def run(number: int) -> None:
        gate.wait()
        try:
            results[number] = act(number)
        except PreconditionFailed:
            results[number] = None

    threads = [threading.Thread(target=run, args=(number,)) for number in range(times)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return results


def pages_of_50(params: dict[str, Any], **_: object) -> dict[str, Any]:
    return {**params, "MaxKeys": 50}


class TestObjectStore:
    def test_metadata_beyond_its_limit_is_refused(self, store: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(object_keys, "MAX_DOCUMENT_BYTES", 4)
        put(store, "p/tierd/large.json", b"12345")
        put(store, "p/tierd/small.json", b"1234")
        for read in (store.get, store.get_with_info):
            with pytest.raises(LimitExceeded, match=r"^p/tierd/large.json: larger than the limit of 4 bytes"):
                read("p/tierd/large.json")
        assert store.get("p/tierd/small.json") == store.get("p/tierd/large.json", 0, 4) == b"1234"

    def test_put_get_head(self, store: ObjectStore) -> None:
        info = put(store, "a/b", b"hello", metadata={"tierd-records": "3"})
        assert store.get("a/b") == b"hello"
        head = store.head("a/b")
        assert (head.key, head.size, head.etag) == ("a/b", 5, info.etag)
        assert dict(head.metadata or {}) == {"tierd-records": "3"}
        assert head.crc32c in (None, crc.crc32c(b"hello"))
        found, body = store.get_with_info("a/b")
        assert (body, found.etag, found.size) == (b"hello", info.etag, 5)

    def test_put_accepts_any_buffer_type(self, store: ObjectStore) -> None:
        for key, data in (("x", bytearray(b"one")), ("y", memoryview(b"-two-")[1:4])):
            store.put(key, data, crc32c=crc.crc32c(data))
        assert (store.get("x"), store.get("y")) == (b"one", b"two")

    @pytest.mark.parametrize("size", [0, 1000, 2 * PIECE_BYTES + 7])
    def test_file_range_is_accepted_in_place_of_a_buffer(self, store: ObjectStore, tmp_path: Path, size: int) -> None:
        data = random.Random(size).randbytes(size)
        (tmp_path / "source").write_bytes(b"before" + data + b"after")
        with (tmp_path / "source").open("rb") as file:
            source = FileRange(file.fileno(), 6, 6 + size)
            assert store.put("single", source, crc32c=crc.crc32c(data)).size == size
            assert store.get("single") == data
            if size:
                upload = store.begin_upload("parts", part_bytes=PART)
                upload.put_part(1, source, crc32c=crc.crc32c(data))
                assert upload.complete().size == size
                assert store.get("parts") == data
            assert file.tell() == 0

    @pytest.mark.parametrize("size", [1000, 2 * PIECE_BYTES + 7])
    @pytest.mark.parametrize("change", ["modified", "truncated"])
    def test_file_that_changed_is_not_stored(self, store: ObjectStore, tmp_path: Path, size: int, change: str) -> None:
        data = b"a" * size
        (tmp_path / "source").write_bytes(b"b" + data[1:] if change == "modified" else data[1:])
        upload = store.begin_upload("k", part_bytes=PART)
        with (tmp_path / "source").open("rb") as file:
            source = FileRange(file.fileno(), 0, size)
            with pytest.raises(TransferCorrupted):
                store.put("k", source, crc32c=crc.crc32c(data))
            with pytest.raises(TransferCorrupted):
                upload.put_part(1, source, crc32c=crc.crc32c(data))
        with pytest.raises(RequestRefused):
            upload.complete()
        with pytest.raises(NotFound):
            store.head("k")

    def test_empty_object_round_trips(self, store: ObjectStore) -> None:
        put(store, "empty", b"")
        assert store.get("empty") == b""
        assert store.head("empty").size == 0

    @pytest.mark.parametrize(
        ("start", "stop", "expected"),
        [(0, 1, b"0"), (3, 7, b"3456"), (5, None, b"56789"), (None, 4, b"0123"), (8, 100, b"89"), (None, None, None)],
    )
    def test_get_returns_the_requested_range(
        self, store: ObjectStore, start: int | None, stop: int | None, expected: bytes | None
    ) -> None:
        put(store, "r", b"0123456789")
        assert store.get("r", start, stop) == (expected or b"0123456789")

    def test_pieces_streams_the_range_in_order(self, store: ObjectStore) -> None:
        data = random.Random(1).randbytes(3 * PIECE_BYTES)
        old = put(store, "r", data)
        for start, stop in ((0, len(data)), (5, PIECE_BYTES + 6), (7, 9), (2 * PIECE_BYTES, len(data) + 5)):
            pieces = store.pieces("r", start, stop, list, if_match=old.etag)
            assert b"".join(pieces) == data[start:stop]
            assert all(0 < len(piece) <= PIECE_BYTES for piece in pieces)
        assert store.get("r", 1, 3) == data[1:3], "the connection is reusable"
        with pytest.raises(NotFound):
            store.pieces("nowhere", 0, 1, list)
        with pytest.raises(RequestRefused):
            store.pieces("r", len(data), len(data) + 1, list)
        put(store, "r", b"another")
        with pytest.raises(PreconditionFailed):
            store.pieces("r", 0, 1, list, if_match=old.etag)

    def test_error_in_the_pieces_callback_propagates_without_retry(self, store: ObjectStore) -> None:
        put(store, "r", bytes(3 * PIECE_BYTES))
        began = []

        def use(pieces: Iterator[bytes]) -> None:
            began.append(next(pieces))
            raise FileNotFoundError("mine")

        with pytest.raises(FileNotFoundError, match="mine"):
            store.pieces("r", 0, 3 * PIECE_BYTES, use)
        assert len(began) == 1
        assert store.get("r", 1, 3) == bytes(2)

    def test_range_beyond_the_end_is_refused(self, store: ObjectStore) -> None:
        put(store, "r", b"0123456789")
        with pytest.raises(RequestRefused):
            store.get("r", 10, 12)

    def test_missing_object_raises_not_found(self, store: ObjectStore) -> None:
        for read in (store.get, store.head, store.get_with_info):
            with pytest.raises(NotFound):
                read("nowhere/at-all")
        put(store, "a/b", b"x")
        with pytest.raises(NotFound):
            store.get("a")
        assert store.delete(["nowhere/at-all"])[0].refused is None

    def test_wrong_checksum_is_not_stored(self, store: ObjectStore) -> None:
        with pytest.raises(TransferCorrupted):
            store.put("bad", b"hello", crc32c=1)
        with pytest.raises(NotFound):
            store.head("bad")

    def test_create_if_absent(self, store: ObjectStore) -> None:
        put(store, "once", b"first", if_none_match=True)
        with pytest.raises(PreconditionFailed):
            put(store, "once", b"second", if_none_match=True)
        assert store.get("once") == b"first"

    def test_compare_and_swap(self, store: ObjectStore) -> None:
        first = put(store, "head", b"one")
        second = put(store, "head", b"two", if_match=first.etag)
        assert second.etag != first.etag
        with pytest.raises(PreconditionFailed):
            put(store, "head", b"three", if_match=first.etag)
        assert store.get("head") == b"two"

    def test_compare_and_swap_of_a_missing_object(self, store: ObjectStore, request: pytest.FixtureRequest) -> None:
        etag = put(store, "other", b"one").etag
        if "minio" in request.node.name:  # it ignores If-Match on a missing key
            assert put(store, "missing", b"x", if_match=etag).size == 1
        else:
            with pytest.raises(PreconditionFailed):
                put(store, "missing", b"x", if_match=etag)

    def test_exactly_one_concurrent_create_succeeds(self, store: ObjectStore) -> None:
        results = race(RACERS, lambda n: put(store, "claim", b"run %d" % n, if_none_match=True))
        winners = [number for number, result in enumerate(results) if result is not None]
        assert len(winners) == 1
        assert store.get("claim") == b"run %d" % winners[0]

    def test_concurrent_compare_and_swap_loses_no_update(self, store: ObjectStore) -> None:
        """Each racer writes distinct bytes. Ceph RGW answers 500 to the loser of a race, and a retry that finds its
        own bytes counts as a success."""
        put(store, "list", b"")

        def append(number: int) -> int:
            for _ in range(200):
                info, body = store.get_with_info("list")
                try:
                    put(store, "list", body + bytes([number]), if_match=info.etag)
                except PreconditionFailed:
                    continue
                return number
            raise AssertionError("never got through")

        race(RACERS, append)
        assert sorted(store.get("list")) == list(range(RACERS))

    def test_conditional_read_of_a_changed_object_fails(self, store: ObjectStore) -> None:
        old = put(store, "k", b"0123456789")
        assert store.get("k", 2, 4, if_match=old.etag) == b"23"
        put(store, "k", b"abcdefghijk")
        with pytest.raises(PreconditionFailed):
            store.get("k", 2, 4, if_match=old.etag)

    def test_an_empty_etag_is_unknown(self, store: ObjectStore) -> None:
        put(store, "k", b"0123456789")
        assert store.get("k", 2, 4, if_match="") == store.pieces("k", 2, 4, b"".join, if_match="") == b"23"
        with pytest.raises(PreconditionFailed):
            put(store, "k", b"other", if_match="")
        assert store.get("k") == b"0123456789"

    def test_list_filters_by_prefix_and_start_after(self, store: ObjectStore) -> None:
        names = [f"p/t-x/0/{n:020d}-id.log" for n in (3, 1, 2)] + ["p/t-x/1/a", "p/other", "q"]
        for name in names:
            put(store, name, name.encode())
        assert keys_of(store, "p/t-x/0/") == sorted(names[:3])
        assert sorted(keys_of(store, "p/")) == sorted(names[:5])
        assert keys_of(store, "p/t-x/0/", start_after=sorted(names)[1]) == sorted(names[:3])[1:]
        assert keys_of(store, "p/t-x/0/000000000000000000020") == []
        assert keys_of(store, "nothing/") == []
        assert sorted(keys_of(store, "p/o")) == ["p/other"]
        info = next(iter(store.list("p/other")))
        head = store.head("p/other")
        assert (info.size, info.etag, info.modified_ms // 1000) == (head.size, head.etag, head.modified_ms // 1000)

    def test_list_and_delete_span_several_requests(self, store: ObjectStore) -> None:
        if isinstance(store, S3Store):  # the default page size is 1000
            store.client.meta.events.register("provide-client-params.s3.ListObjectsV2", pages_of_50)
        names = [f"many/{n:05d}" for n in range(123)]
        for name in names:
            put(store, name, b"")
        assert keys_of(store, "many/") == names
        assert not isinstance(store, S3Store) or store.requests["list_objects_v2"] >= 3
        assert keys_of(store, "many/", start_after="many/00020") == names[21:]
        has_batches = not isinstance(store, AzureStore)
        over_one_batch = [*names, *(f"none/{n}" for n in range(1000 * has_batches))]
        assert all(outcome.refused is None for outcome in store.delete(over_one_batch))
        assert keys_of(store, "many/") == []

    def test_list_folders_returns_distinct_prefixes(self, store: ObjectStore) -> None:
        for name in ("p/a/1", "p/a/2", "p/b/c/d", "p/file", "p/a-b/3"):
            put(store, name, b"")
        assert sorted(store.list_folders("p/")) == ["p/a-b/", "p/a/", "p/b/"]
        assert list(store.list_folders("p/a/")) == []
        assert list(store.list_folders("none/")) == []
        store.delete(["p/b/c/d"])
        assert set(store.list_folders("p/")) - {"p/b/"} == {"p/a-b/", "p/a/"}  # SeaweedFS lists empty ones for a while

    def test_delete_returns_one_outcome_per_key(self, store: ObjectStore) -> None:
        put(store, "d/1", b"x")
        put(store, "d/2", b"x")
        keys = ["d/1", "d/none", "d/2"]
        assert [(outcome.key, outcome.refused) for outcome in store.delete(keys)] == [(key, None) for key in keys]
        assert keys_of(store, "d/") == []
        assert store.delete([]) == ()

    def test_multipart_upload_joins_parts_sent_in_any_order(self, store: ObjectStore) -> None:
        parts = [bytes([n]) * PART for n in (1, 2)] + [b"tail"]
        whole = b"".join(parts)
        upload = store.begin_upload("big", {"tierd-records": "7"}, part_bytes=PART)
        for number in (3, 1, 2):
            data = parts[number - 1]
            upload.put_part(number, memoryview(data), crc32c=crc.crc32c(data))
        with pytest.raises(NotFound):
            store.head("big")
        assert [found.key for found in store.list_uploads("b")] in (["big"], [])  # moto lists none
        info = upload.complete()
        head = store.head("big")
        assert (info.size, info.etag) == (head.size, head.etag) == (len(whole), info.etag)
        assert head.crc32c in (None, crc.crc32c(whole))
        assert dict(head.metadata or {}) == {"tierd-records": "7"}
        assert store.get("big") == whole
        assert store.get("big", PART - 1, PART + 1, if_match=info.etag) == b"\x01\x02"
        assert upload.complete().size == len(whole)
        assert list(store.list_uploads("big")) == []

    def test_parts_can_be_uploaded_concurrently(self, store: ObjectStore) -> None:
        parts = [bytes([n]) * PART for n in range(4)]
        upload = store.begin_upload("big", part_bytes=PART)
        race(4, lambda n: upload.put_part(n + 1, parts[n], crc32c=crc.crc32c(parts[n])))
        assert upload.complete().size == 4 * PART
        assert crc.crc32c(store.get("big")) == crc.crc32c(b"".join(parts))

    def test_a_part_sent_again_replaces_the_first(self, store: ObjectStore) -> None:
        upload = store.begin_upload("again", part_bytes=PART)
        for data in (b"a longer try", b"short"):
            upload.put_part(1, data, crc32c=crc.crc32c(data))
        upload.complete()
        assert store.get("again") == b"short"

    def test_aborted_upload_leaves_no_object(self, store: ObjectStore) -> None:
        upload = store.begin_upload("gone", part_bytes=PART)
        upload.put_part(1, b"x", crc32c=crc.crc32c(b"x"))
        upload.abort()
        upload.abort()
        with pytest.raises((NotFound, RemoteUnavailable)):  # moto answers 500
            upload.complete()
        with pytest.raises(NotFound):
            store.head("gone")
        assert list(store.list_uploads("gone")) == []

    def test_listed_uploads_can_be_aborted(self, store: ObjectStore) -> None:
        store.begin_upload("left/over", part_bytes=PART)
        for found in store.list_uploads("left/"):
            store.abort_upload(found.key, found.upload_id)
            store.abort_upload(found.key, found.upload_id)
        assert list(store.list_uploads("left/")) == []

    def test_an_upload_without_parts_is_refused(self, store: ObjectStore) -> None:
        upload = store.begin_upload("none", part_bytes=PART)
        with pytest.raises(RequestRefused):
            upload.complete()
        upload.abort()

    def test_read_during_overwrite_returns_one_complete_version(self, store: ObjectStore) -> None:
        bodies = [b"a" * 200_000, b"b" * 200_000]
        put(store, "k", bodies[0])
        seen: list[bytes] = []

        def act(number: int) -> None:
            for turn in range(5):
                if number:
                    seen.append(store.get("k"))
                else:
                    put(store, "k", bodies[turn % 2])

        race(3, act)
        assert set(seen) <= set(bodies)

    def test_keys_with_special_characters(self, store: ObjectStore) -> None:
        dots = "dots..x/y" if isinstance(store, AzureStore) else "dots../x..y"  # Azure drops trailing periods
        for key in ("sp ace/ü-ö", "plus+and&amp", "per%20cent", dots):
            put(store, key, key.encode())
            assert store.get(key) == key.encode()
            assert keys_of(store, key[:5]) == [key]

    def test_longest_topic_name_can_be_stored(self, store: ObjectStore, request: pytest.FixtureRequest) -> None:
        is_limited = "weed" in request.node.name or "minio" in request.node.name  # to 255 characters between slashes
        longest = 232 if is_limited else 249
        keys = Keys("tier/")
        name = SegmentName("n" * longest, Uuid(bytes(16)), 3, 7, Uuid(bytes(16)))
        key = keys.segment(name, ObjectKind.LOG)
        put(store, key, b"x")
        assert store.get(key) == b"x"
        assert keys_of(store, keys.partition_folder(name.topic, name.topic_id, 3)) == [key]
        assert list(store.list_folders("tier/")) == [keys.topic_folder(name.topic, name.topic_id)]

    def test_server_time_agrees_with_modification_times(self, store: ObjectStore) -> None:
        put(store, "k", b"")
        now_ms = store.now_ms()
        assert now_ms is not None
        assert abs(now_ms - store.head("k").modified_ms) < 60_000
