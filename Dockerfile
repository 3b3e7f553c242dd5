# This one image runs every process and every command: docker run … node …
# Builds are reproducible: a digest pins the base image, and `deploy/requirements.txt` pins each package by hash.
# `docker buildx imagetools inspect python:3.14.7-slim-bookworm` shows the digest.
ARG PYTHON=docker.io/library/python:3.14.7-slim-bookworm@sha256:9ab8d9c8514b44f90cf0029dd42fdd7e9e211e639c8b995304cc04568dee900f
# A read-only container cannot cache bytecode, so each probe would compile whatever the image has left uncompiled.
# The base image has no bytecode. Ours is validated by hash, because some builders round the times of files.
ARG COMPILE="python3 -m compileall -q -f -j 0 --invalidation-mode checked-hash"

FROM ${PYTHON} AS base
ARG COMPILE
RUN $COMPILE -x '/(site-packages|tests?)/' \
    "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"

FROM base AS dependencies
ARG COMPILE
WORKDIR /src
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
COPY deploy/requirements.txt deploy/requirements.txt
RUN python3 -m venv /opt/shardkv \
 && /opt/shardkv/bin/pip install --quiet --no-compile --require-hashes -r deploy/requirements.txt \
 && $COMPILE /opt/shardkv/lib

FROM dependencies AS build
ARG COMPILE
COPY pyproject.toml setup.py README.md LICENSE ./
COPY deploy/alerts.yml deploy/grafana.json deploy/prometheus-nodes.yml deploy/
COPY wire wire
COPY raft raft
COPY shardctrler shardctrler
COPY shardkv shardkv
COPY shardkv_ops shardkv_ops
COPY shardkv_addons shardkv_addons
COPY client client
RUN /opt/shardkv/bin/pip install --quiet --no-compile --no-deps --no-build-isolation . \
 && $COMPILE /opt/shardkv/lib/*/site-packages/shardkv* \
 && /opt/shardkv/bin/pip check && /opt/shardkv/bin/pip uninstall --yes --quiet setuptools

FROM base
COPY --from=build /opt/shardkv /opt/shardkv
ENV PATH=/opt/shardkv/bin:$PATH PYTHONUNBUFFERED=1
# The image runs as the user shardkv, not as root. A volume that you mount must belong to that user. Docker
# gives a new named volume the owner of the directory that it covers.
RUN groupadd --system --gid 10001 shardkv && useradd --system --uid 10001 --gid 10001 --no-create-home shardkv \
 && install -d -m 0700 -o shardkv /var/lib/shardkv && install -d -o shardkv /etc/shardkv
USER shardkv
VOLUME /var/lib/shardkv
# On SIGTERM, which container runtimes send by default, a process transfers its leadership and exits cleanly.
STOPSIGNAL SIGTERM
ENTRYPOINT ["shardkv"]
CMD ["--help"]
