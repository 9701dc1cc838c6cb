"""A moto S3 server on a free loopback port. As a program, it prints its URL and serves until it is stopped."""

import logging
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING
from wsgiref.types import StartResponse, WSGIEnvironment

if TYPE_CHECKING:
    from werkzeug.serving import BaseWSGIServer

READY = "moto ready on "


def create_server() -> BaseWSGIServer:
    """Bind a server that handles one request at a time, because moto's conditional writes are not atomic."""
    from moto.moto_server.werkzeug_app import create_backend_app  # an optional dependency
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.WARNING)  # no line for each request
    app, lock = create_backend_app("s3"), threading.Lock()

    def serialized(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        with lock:
            return list(app(environ, start_response))

    return make_server("127.0.0.1", 0, serialized, threaded=True)


if __name__ == "__main__":
    server = create_server()
    print(f"{READY}http://127.0.0.1:{server.port}", flush=True)
    server.serve_forever()
