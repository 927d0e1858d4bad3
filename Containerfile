# This builds gale's image from a clone. compose.yaml starts it, and docs/INSTALLING.md has the commands.
#
# BASE may be any image of Debian 12 or 13.
ARG BASE=docker.io/library/debian:13-slim

FROM ${BASE} AS runtime
# The support bundle runs ip, tc and ss.
RUN apt-get update -q \
    && DEBIAN_FRONTEND=noninteractive apt-get install -q --yes --no-install-recommends \
        ca-certificates iproute2 python3 tini \
    && apt-get clean && rm -rf /var/lib/apt/lists/*

# Only this stage has a compiler. It installs gale with its compiled BPF programs in /opt/gale.
FROM runtime AS build
RUN apt-get update -q \
    && DEBIAN_FRONTEND=noninteractive apt-get install -q --yes --no-install-recommends \
        linux-libc-dev python3-bpfcc python3-venv
WORKDIR /src
COPY requirements/build.lock requirements/runtime.lock requirements/
RUN python3 -m venv /opt/gale \
    && /opt/gale/bin/pip install --quiet --no-deps --require-hashes -r requirements/build.lock \
    && /opt/gale/bin/pip install --quiet --no-deps --require-hashes --no-build-isolation --use-pep517 -r requirements/runtime.lock
COPY . .
RUN /opt/gale/bin/pip install --quiet --no-deps --no-build-isolation . \
    && /opt/gale/bin/pip uninstall --quiet --yes packaging setuptools pip
# This file tells gale that it runs in the image (gale/installation.py).
RUN touch /opt/gale/container-image

FROM runtime
COPY --from=build /opt/gale /opt/gale
RUN ln -s /opt/gale/bin/gale-lb /opt/gale/bin/gale-ctl /usr/local/bin/
# There is no VOLUME, because an anonymous volume would hide a forgotten mount until the container is replaced.
# Files that gale-ctl reads or writes by a relative path are in the host's /etc/gale.
WORKDIR /etc/gale
# Without this line, Docker no longer restarts a container that it has sent SIGHUP.
STOPSIGNAL SIGTERM
# tini passes signals on, also while gale-lb is starting, and collects the processes that health checks leave behind.
ENTRYPOINT ["tini", "--"]
CMD ["gale-lb"]
