# This builds gale's image from a clone. compose.yaml starts it, and docs/INSTALLING.md has the commands.
#
# BASE may be any image of Debian 12 or 13.
ARG BASE=docker.io/library/debian:13-slim

FROM ${BASE} AS runtime
# The support bundle runs ip, tc and ss. curl is for the operator's address_command and health checks. gale-lb reads
# the host's firewall with nftables and iptables.
RUN apt-get update -q \
    && DEBIAN_FRONTEND=noninteractive apt-get install -q --yes --no-install-recommends \
        ca-certificates curl iproute2 iptables nftables python3 tini \
    && apt-get clean && rm -rf /var/lib/apt/lists/*

# This stage lists what has to be compiled. That imports much of gale, but the result seldom changes.
FROM runtime AS plan
WORKDIR /src
COPY . .
RUN python3 -c 'from gale.dataplane.programs.builds import all_builds; print(list(all_builds()))' >/builds

# Only this stage has a compiler. It installs gale with its compiled BPF programs in /opt/gale.
FROM runtime AS build
# This may name a wheel beside this file. setup.py then takes that wheel's programs, and nothing is compiled.
ARG GALE_PROGRAMS_FROM=
RUN apt-get update -q \
    && DEBIAN_FRONTEND=noninteractive apt-get install -q --yes --no-install-recommends \
        python3-venv $([ -n "$GALE_PROGRAMS_FROM" ] || echo linux-libc-dev python3-bpfcc)
# These steps fill the compiler's cache for setup.py. They see only the files that the compiler needs, so the engine
# does not repeat them when other files change.
WORKDIR /compiler
COPY gale/__init__.py gale/errors.py gale/
COPY gale/linux/bpf gale/linux/bpf
COPY bpf gale/bpf
COPY --from=plan /builds builds
RUN [ -n "$GALE_PROGRAMS_FROM" ] || python3 -c 'import ast, pathlib, sys; \
    from gale.linux.bpf.package_build import compile_into; \
    compile_into(pathlib.Path("programs"), ast.literal_eval(sys.stdin.read()))' <builds
WORKDIR /src
COPY requirements/build.lock requirements/runtime.lock requirements/
RUN python3 -m venv /opt/gale \
    && /opt/gale/bin/pip install --quiet --no-deps --require-hashes -r requirements/build.lock \
    && /opt/gale/bin/pip install --quiet --no-deps --require-hashes --no-build-isolation --use-pep517 -r requirements/runtime.lock
COPY . .
# pip would hide what setup.py prints.
RUN /opt/gale/bin/python -c 'from setuptools.build_meta import build_wheel; build_wheel("/wheel")' >/dev/null \
    && /opt/gale/bin/pip install --quiet --no-deps /wheel/*.whl \
    && /opt/gale/bin/pip uninstall --quiet --yes packaging setuptools pip
# This file tells gale that it runs in the image (gale/installed/installation.py).
RUN touch /opt/gale/container-image

# With `--target wheel --output FOLDER`, the engine writes the wheel there instead of making an image.
FROM scratch AS wheel
COPY --from=build /wheel /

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
