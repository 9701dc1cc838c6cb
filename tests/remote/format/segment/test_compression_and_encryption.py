"""Compression and encryption, checked against buckets recorded from Kafka with Aiven's plugin."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st

from kit.builders.aiven_buckets import TRANSFORMED, local_segment, manifests, recorded_ring
from tierd.base.errors import CorruptFile, StartRefused
from tierd.remote.errors import KeyMissing
from tierd.remote.format.segment import keyring
from tierd.remote.format.segment.chunk_index import ChunkIndex, encrypted_chunks, find_chunks, variable_chunks
from tierd.remote.format.segment.keyring import NO_KEYS, ChunkDecoder, create_chunk_decoder, load_key_ring
from tierd.remote.format.segment.manifest import Manifest, ManifestEncryption, parse_manifest
from tierd.remote.format.segment.transform import ENCRYPTION_OVERHEAD_BYTES, SegmentCipher, Transform
from tierd.remote.object_keys import SegmentName
from tierd.remote.store import ByteRange

KEY = rsa.generate_private_key(public_exponent=65537, key_size=2048)


def opened(path: Path) -> tuple[Manifest, ChunkDecoder]:
    manifest = parse_manifest(path.read_bytes(), path.name)
    return manifest, create_chunk_decoder(manifest, recorded_ring(), path.name)


def source_of(variant: str, manifest: Manifest) -> bytes:
    name = SegmentName(manifest.topic, manifest.topic_id, manifest.partition, manifest.base, manifest.segment_id)
    return local_segment(variant, name, ".log").read_bytes()


# Recorded segments
@pytest.mark.parametrize("variant", TRANSFORMED)
def test_any_range_of_a_recorded_segment_decodes(variant: str) -> None:
    for path in manifests(variant):
        manifest, body = opened(path)
        stored, source = path.with_suffix(".log").read_bytes(), source_of(variant, manifest)
        size, chunk = len(source), manifest.chunks.original_chunk_bytes
        ends = {0, 1, chunk - 1, chunk, chunk + 1, 3 * chunk, size - 1, size}
        for start in ends:
            for stop in ends:
                if 0 <= start < stop <= size:
                    part = ByteRange(start, stop)
                    stored_range = body.stored_range(part)
                    assert body.restore(stored[stored_range.start : stored_range.stop], part, "x") == source[start:stop]


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_stored_range_covers_only_the_needed_chunks(variant: str) -> None:
    for path in manifests(variant):
        manifest, body = opened(path)
        chunk = manifest.chunks.original_chunk_bytes
        for number in range(manifest.chunks.count):
            inside = ByteRange(number * chunk, min((number + 1) * chunk, manifest.size_bytes))
            assert body.stored_range(inside) == manifest.chunks.chunk(number).stored
        two = body.stored_range(ByteRange(chunk - 1, chunk + 1))
        assert two == ByteRange(0, manifest.chunks.chunk(1).stored.stop)


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_recorded_indexes_decode(variant: str) -> None:
    for path in manifests(variant):
        manifest, body = opened(path)
        raw = path.with_suffix(".indexes").read_bytes()
        name = SegmentName(manifest.topic, manifest.topic_id, manifest.partition, manifest.base, manifest.segment_id)
        after = replace(name, base=manifest.next_base)
        parts = [body.transform.restore_index(raw[p.start : p.stop], "x", p.start) for p in manifest.layout.parts()]
        assert parts[0] == local_segment(variant, name, ".index").read_bytes()
        assert parts[1] == local_segment(variant, name, ".timeindex").read_bytes()
        assert parts[2] == local_segment(variant, after, ".snapshot").read_bytes()
        assert parts[3].startswith(b"0\n")
        if len(parts) > 4:
            assert parts[4] == local_segment(variant, name, ".txnindex").read_bytes()


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_modified_byte_in_an_encrypted_chunk_is_detected(variant: str) -> None:
    path = manifests(variant)[0]
    manifest, body = opened(path)
    stored = path.with_suffix(".log").read_bytes()
    chunk = find_chunks(manifest.chunks, 0, 1)[0]
    for at in range(0, chunk.stored.stop, 97):
        raw = bytearray(stored[: chunk.stored.stop])
        raw[at] ^= 0x10
        if manifest.encryption is not None:
            with pytest.raises(CorruptFile, match=r"^the-log: byte 0: "):
                body.restore(raw, chunk.original, "the-log")
            continue
        with suppress(CorruptFile):  # zstd has no checksum here; the batches have theirs
            assert len(body.restore(raw, chunk.original, "the-log")) == chunk.original.length


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_truncated_chunk_raises_corrupt_file(variant: str) -> None:
    path = manifests(variant)[0]
    manifest, body = opened(path)
    chunk = find_chunks(manifest.chunks, 0, 1)[0]
    stored = path.with_suffix(".log").read_bytes()[: chunk.stored.stop]
    for size in (*range(40), *range(40, len(stored), 501), len(stored) - 1):
        with pytest.raises(CorruptFile, match=r"^the-log: byte 0: "):
            body.restore(stored[:size], chunk.original, "the-log")


def test_decompression_bomb_is_rejected() -> None:
    """The frame holds 256 MiB of zeros in a few KiB."""
    bomb = Transform(compressed=True).store(bytes(256 * 1024 * 1024))
    body = ChunkDecoder(variable_chunks(1000, 1000, (len(bomb),)), Transform(compressed=True))
    with pytest.raises(CorruptFile, match="268435456 bytes, but the manifest specifies 1000"):
        body.restore(bomb, ByteRange(0, 1000), "x")


@given(
    data=st.binary(min_size=1, max_size=3000),
    chunk_bytes=st.integers(1, 1000),
    compressed=st.booleans(),
    encrypted=st.booleans(),
    cut=st.tuples(st.floats(0, 1), st.floats(0, 1)),
)
def test_any_range_round_trips_through_chunk_encoding(
    data: bytes, chunk_bytes: int, compressed: bool, encrypted: bool, cut: tuple[float, float]
) -> None:
    transform = Transform(compressed, SegmentCipher(bytes(32), b"a" * 32) if encrypted else None)
    stored = [transform.store(data[at : at + chunk_bytes]) for at in range(0, len(data), chunk_bytes)]
    if compressed:
        index: ChunkIndex = variable_chunks(len(data), chunk_bytes, tuple(map(len, stored)))
    else:
        index = encrypted_chunks(len(data), chunk_bytes, ENCRYPTION_OVERHEAD_BYTES if encrypted else 0)
    body, whole = ChunkDecoder(index, transform), b"".join(stored)
    assert index.stored_bytes == len(whole)
    start = int(min(cut) * (len(data) - 1))
    part = ByteRange(start, max(start + 1, int(max(cut) * len(data))))
    stored_range = body.stored_range(part)
    assert body.restore(whole[stored_range.start : stored_range.stop], part, "x") == data[part.start : part.stop]
    assert transform.restore_index(transform.store_index(data), "x", 0) == data
    assert transform.store_index(b"") == b""


# Encryption keys
def test_oaep_wrapping_round_trips() -> None:
    numbers = KEY.private_numbers()
    for length in (0, 1, 32, 256 - 2 * keyring.HASH_BYTES - 2):
        message = os.urandom(length)
        wrapped = keyring.wrap(numbers.public_numbers, message)
        assert len(wrapped) == 256
        assert keyring.unwrap(numbers, wrapped) == message
        assert keyring.wrap(numbers.public_numbers, message) != wrapped
    with pytest.raises(ValueError, match="too small"):
        keyring.wrap(numbers.public_numbers, bytes(127))


def test_invalid_wrapped_key_or_wrong_rsa_key_is_rejected() -> None:
    numbers = KEY.private_numbers()
    wrapped = keyring.wrap(numbers.public_numbers, bytes(32))
    other = rsa.generate_private_key(public_exponent=65537, key_size=2048).private_numbers()
    wrong = [b"", wrapped[:-1], wrapped + b"\0", bytes(256), b"\xff" * 256, wrapped[:-1] + bytes([wrapped[-1] ^ 1])]
    for raw in wrong:
        with pytest.raises(ValueError, match="cannot be unwrapped"):
            keyring.unwrap(numbers, raw)
    with pytest.raises(ValueError, match="cannot be unwrapped"):
        keyring.unwrap(other, wrapped)


def test_missing_key_error_names_the_key_id() -> None:
    path = manifests("enc")[0]
    manifest = parse_manifest(path.read_bytes(), path.name)
    with pytest.raises(KeyMissing, match="key 'key1'"):
        create_chunk_decoder(manifest, NO_KEYS, path.name)


@pytest.mark.parametrize("data_key", ["key1", "key1:", "key1:!", "key1:AAAA", "key1:" + "A" * 344])
def test_malformed_data_key_raises_corrupt_file(data_key: str) -> None:
    with pytest.raises(CorruptFile, match=r"^m: byte 0: encryption\.dataKey"):
        recorded_ring().open(ManifestEncryption(data_key, "AAAA"), "m")
    with pytest.raises(CorruptFile, match=r"^m: byte 0: encryption\.aad"):
        recorded_ring().open(ManifestEncryption(data_key, "A"), "m")


def test_repr_never_shows_key_material(tmp_path: Path) -> None:
    path = manifests("enc")[0]
    manifest = parse_manifest(path.read_bytes(), path.name)
    assert manifest.encryption is not None
    secret = recorded_ring().open(manifest.encryption, "m")
    assert repr(secret.key) not in repr(secret)
    assert repr(secret) == "SegmentCipher()"
    assert repr(recorded_ring()) == "KeyRing(key1)"
    assert repr(secret.key)[2:-1] not in repr(create_chunk_decoder(manifest, recorded_ring(), "m"))


def test_invalid_key_file_is_rejected_without_quoting_it(tmp_path: Path) -> None:
    def written(name: str, raw: bytes) -> Path:
        (tmp_path / name).write_bytes(raw)
        return tmp_path / name

    def pem(key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> bytes:
        return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    cases = {
        tmp_path / "absent.pem": "cannot read the key",
        tmp_path: "cannot read the key",
        written("empty.pem", b""): "not an unencrypted PEM private key",
        written("text.pem", b"hunter2 " * 20): "not an unencrypted PEM private key",
        written("cut.pem", pem(KEY)[:400]): "not an unencrypted PEM private key",
        written("curve.pem", pem(ec.generate_private_key(ec.SECP256R1()))): "not an RSA key of at least 2048 bits",
    }
    for path, why in cases.items():
        with pytest.raises(StartRefused, match=why) as caught:
            load_key_ring([path])
        assert "hunter2" not in str(caught.value)
        assert caught.value.__cause__ is None or isinstance(caught.value.__cause__, OSError)
    assert load_key_ring([written("k.pem", pem(KEY))]).ids == {"k"}
