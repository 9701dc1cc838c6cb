# docs/setup/service.md describes this image. BASE can be any Debian 13 with Python 3.14.
ARG BASE=python:3.14-slim-trixie

FROM $BASE AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates gcc libc6-dev
COPY . /src
RUN python3 -m venv /opt/tierd \
    && /opt/tierd/bin/pip install --no-cache-dir -c /src/constraints.txt '/src[azure,parquet,schemas]'

FROM $BASE
# Without a machine id, the host name identifies the daemon in its claim on the bucket.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates tini \
    && apt-get clean && rm -rf /var/lib/apt/lists/* /etc/machine-id \
    && useradd --uid 10001 --user-group --home-dir /var/lib/tierd tierd \
    && install -d -o tierd -g tierd -m 700 /var/lib/tierd
COPY --from=build /opt/tierd /opt/tierd
ENV PATH=/opt/tierd/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ENV TIERD_DATA=/var/lib/tierd/data TIERD_STATE=/var/lib/tierd/state
USER 10001:10001
# pip succeeds even if the modules do not compile.
RUN python -m tierd.native
# As PID 1, tierd would miss a SIGTERM while Python starts, and would not reap the children of a crashed tierer.
ENTRYPOINT ["tini", "--", "tierd"]
CMD ["serve"]
