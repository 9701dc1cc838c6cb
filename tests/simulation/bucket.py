"""The bucket: an in-memory store behind a network whose delays and faults the seed decides."""

from collections import Counter
from dataclasses import dataclass
from itertools import islice

from kit.checkers.compressed_objects import decompress_log
from kit.fakes.memory_store import MemoryStore
from simulation.kernel import kernel
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote.errors import PreconditionFailed
from tierd.remote.store import verified_pieces

REQUEST_TIMEOUT_MS = 2_000
MAX_DELAY_S = 18
"""tierd relies on no request taking effect later than ten request timeouts after it was sent."""
REQUEST_CLASSES = (
    ("put", "owner/"),
    ("put", ".rsm-manifest"),
    ("put", "partitions/"),
    ("put", "topics/"),
    ("put", ".log"),
    ("list", "owner/"),
    ("list", ""),
    ("get", ""),
    ("delete", ""),
)
"""Pairs of an operation and a part of the key."""

BUCKETS = {}


@dataclass
class Faults:
    """The probability of each fault, per request."""

    fail: float = 0.0
    lose_response: float = 0.0
    arrive_late: float = 0.0
    """The request times out, and takes effect afterwards."""
    slow: float = 0.0
    targets: tuple = ()
    """Request classes for which every fault is much more likely. Rare races need several faults in one place."""

    @classmethod
    def choose(cls, rng):
        rates = [rng.choice([0, 0, 0.003, 0.01, 0.03]) for _ in range(3)]
        return cls(*rates, slow=rng.choice([0.01, 0.04, 0.06]), targets=rng.sample(REQUEST_CLASSES, rng.randint(1, 3)))

    def weight(self, operation, key):
        return 10 if any(operation == name and part in key for name, part in self.targets) else 1


class Bucket:
    """The server side. Commands reach it under `url`."""

    def __init__(self, rng, root, name="bucket"):
        self.rng = rng
        self.root = root
        self.url = f"file:{root / name}"
        (root / name / "tierd").mkdir(parents=True, exist_ok=True)  # a daemon checks that the bucket is mounted
        self.store = MemoryStore(SystemClock())
        self.faults = Faults()
        self.latency_s = 0.02
        self.page_keys = 1000
        self.unreachable = set()
        """The names of the hosts whose requests all fail."""
        self.before_send = lambda process, operation, key, weight: None
        """Called in the sender's task. It may freeze the sender, which holds the request back, or schedule a crash."""
        self.observers = []
        """Called with the operation and the key when a request has taken effect. They must not wait."""
        self.requests = Counter()
        """By host."""
        self.in_flight = 0
        self.orphaned_writes = set()
        """The keys whose PUT has arrived after the death of its sender."""
        self.is_snapshot = False
        BUCKETS[str(root / name)] = self

    def snapshot(self):
        """Return a copy of the current objects that has no delays and no faults."""
        copy = Bucket(self.rng, self.root, f"snapshot-{len(BUCKETS)}")
        copy.store._objects.update(self.store._objects)
        copy.is_snapshot = True
        return copy

    def keys(self, suffix=""):
        return [info.key for info in self.store.list("") if info.key.endswith(suffix)]

    def list_uploaded(self):
        """Return the keys of the manifests, except those of merged and compacted segments."""
        return [key for key in self.keys(".rsm-manifest") if "-AAAgen" not in key]

    def read_log(self, key):
        return decompress_log(self.store.get(key))

    def drain(self):
        """Wait for a moment at which no request is in flight. Return False if there is none within a minute."""
        for _ in range(1200):
            if not self.in_flight:
                return True
            kernel.sleep(0.05)
        return False

    def send(self, operation, key, effect):
        """Run *effect* when the request arrives, even if its sender has died, and return its result to the sender."""
        if self.is_snapshot:
            return effect()
        process, weight = kernel.task.process, self.faults.weight(operation, key)
        self.before_send(process, operation, key, weight)
        kernel.sleep(0)
        self.requests[process.name.partition("/")[0]] += 1
        fault, arrival_s, response_s = self._choose_fate(process, weight)
        outcome = []

        def arrive():
            self.in_flight -= 1
            try:
                outcome.append(None if fault == "failed" else effect())
            except TierdError as error:
                outcome.append(error)
            if operation == "put" and not process.is_alive:
                self.orphaned_writes.add(key)
            note = fault or (type(outcome[0]).__name__ if isinstance(outcome[0], TierdError) else "")
            delay = f" after {arrival_s:.1f} s" if arrival_s > 0.5 else ""
            kernel.record(process.name, f"{operation} {key} {note}{delay}".rstrip(), "request")
            for observe in () if fault == "failed" else self.observers:
                observe(operation, key)

        self.in_flight += 1
        kernel.call_later(arrival_s, arrive)
        kernel.sleep(response_s)
        if fault:
            raise RemoteUnavailable(f"simulated fault: {operation} {key}")
        if isinstance(outcome[0], TierdError):
            raise outcome[0]
        return outcome[0]

    def _choose_fate(self, process, weight):
        """Return the fault or None, and the delays until the request arrives and until the sender continues."""
        rng, faults = self.rng, self.faults
        there_s, back_s = (
            rng.uniform(0.5, 6) if rng.random() < share * faults.slow * weight else rng.uniform(0.1, 1) * self.latency_s
            for share in (1, 0.2)
        )
        if process.name.partition("/")[0] in self.unreachable or rng.random() < faults.fail * weight:
            return "failed", there_s, there_s + back_s
        if rng.random() < faults.lose_response * weight:
            return "(response lost)", there_s, there_s + back_s
        if rng.random() < faults.arrive_late * weight:
            return "(late)", rng.uniform(REQUEST_TIMEOUT_MS / 1000, MAX_DELAY_S), REQUEST_TIMEOUT_MS / 1000
        return None, there_s, there_s + back_s


class Client:
    """The `ObjectStore` of one process. It takes the place of the store for `file:` URLs."""

    def __init__(self, path, **_):
        self._bucket = BUCKETS[str(path)]
        self._store = self._bucket.store
        self._is_closed = False

    def _send(self, operation, key, effect):
        if self._is_closed:
            raise RemoteUnavailable("the store is closed")
        return self._bucket.send(operation, key, effect)

    def put(self, key, data, *, crc32c, **options):
        body = b"".join(verified_pieces(key, data, crc32c))

        def put():
            try:
                return self._store.put(key, body, crc32c=crc32c, **options)
            except PreconditionFailed:
                if key not in self._store._objects or self._store.get(key) != body:
                    raise
                return self._store.head(key)  # the contract: a retry that finds its own bytes succeeds

        return self._send("put", key, put)

    def get(self, key, start=None, stop=None, **options):
        return self._send("get", key, lambda: self._store.get(key, start, stop, **options))

    def pieces(self, key, start, stop, use, **options):
        return use(iter([self.get(key, start, stop, **options)]))

    def get_with_info(self, key, **options):
        return self._send("get", key, lambda: self._store.get_with_info(key, **options))

    def head(self, key, **options):
        return self._send("head", key, lambda: self._store.head(key, **options))

    def list(self, prefix, start_after=None):
        """Each page is a request of its own, so a listing is no snapshot."""
        size = self._bucket.page_keys
        while True:
            page = self._send("list", prefix, lambda at=start_after: [*islice(self._store.list(prefix, at), size)])
            yield from page
            if len(page) < size:
                return
            start_after = page[-1].key

    def list_folders(self, prefix):
        yield from self._send("list", prefix, lambda: [*self._store.list_folders(prefix)])

    def delete(self, keys):
        if any(key.startswith("tierd/partitions/") and key.endswith(".zst") for key in keys):
            kernel.count("deletion of head pages")
        return self._send("delete", " ".join(keys), lambda: self._store.delete(keys)) if keys else ()

    def begin_upload(self, key, metadata=None, **options):
        """Only WAL objects have parts, because simulated segments are too small."""
        kernel.count("multipart upload")
        upload = self._send("begin-upload", key, lambda: self._store.begin_upload(key, metadata, **options))
        return _Upload(upload, self._send)

    def list_uploads(self, prefix):
        yield from self._send("list-uploads", prefix, lambda: [*self._store.list_uploads(prefix)])

    def abort_upload(self, key, upload_id):
        self._send("abort-upload", key, lambda: self._store.abort_upload(key, upload_id))

    def now_ms(self):
        """Like a directory, the bucket does not confirm this time. Like S3, it dates objects by the true one."""
        return kernel.wall_us // 1000

    def close(self):
        self._is_closed = True


class _Upload:
    """A multipart upload. Its completion has the faults of a PUT."""

    def __init__(self, upload, send):
        self.key, self.upload_id = upload.key, upload.upload_id
        self._upload, self._send = upload, send

    def put_part(self, number, data, *, crc32c):
        body = b"".join(verified_pieces(self.key, data, crc32c))
        self._send("put-part", self.key, lambda: self._upload.put_part(number, body, crc32c=crc32c))

    def complete(self):
        return self._send("put", self.key, self._upload.complete)

    def abort(self):
        self._send("abort-upload", self.key, self._upload.abort)
