# Compiles the server and builds an image that runs it as an unprivileged user (uid 10001). To package an existing binary, see
# Dockerfile.prebuilt.
#
#   docker build -f deploy/Dockerfile --build-arg COMMIT=$(git rev-parse --short=9 HEAD) -t mainstem .
#
# Start containers with --stop-timeout 90. A stopping node drains its clients for up to 20 s (MAINSTEM_DRAIN_TIMEOUT) and then closes
# its store, but Docker kills it after 10 s by default. A kill loses no acknowledged message, but clients see an error and the next
# start takes longer.
#
# Data is in the volume /var/lib/mainstem. By default, the node listens on loopback only:
#
#   docker run -d --stop-timeout 90 --name mainstem mainstem
#   docker exec mainstem mainstem stream create orders
#
# To accept outside connections in plain text, on a trusted network:
#
#   docker run -d --stop-timeout 90 -p 127.0.0.1:7411:7411 -e MAINSTEM_LISTEN=0.0.0.0:7411 -e MAINSTEM_INSECURE=true mainstem
#
# With TLS. Mounted files keep their owner and mode, so make them readable by the container's user first:
#
#   sudo chown -R 10001 tls
#   docker run -d --stop-timeout 90 -p 7411:7411 -e MAINSTEM_LISTEN=0.0.0.0:7411 -v "$PWD/tls:/tls:ro" \
#     -e MAINSTEM_TLS_CERT=/tls/cert.pem -e MAINSTEM_TLS_KEY=/tls/key.pem mainstem
#
# These two nodes start closed, and generate the key of the user `admin`. Commands under `docker exec` use it:
#
#   docker exec CONTAINER mainstem user create shop --publish orders
#   docker cp CONTAINER:/var/lib/mainstem/admin.key .
#
# With TLS, also pass the CA with --tls-ca, and the certificate's name with --tls-server-name. deploy/compose/cluster.yml runs three
# nodes as a cluster.

ARG BASE=debian:bookworm-slim
ARG RUST=rust:1.100-bookworm

FROM ${RUST} AS build
WORKDIR /src
COPY . .
# The commit that `mainstem --version` names. The build context has no .git.
ARG COMMIT=
RUN make install MAINSTEM_COMMIT="$COMMIT" CARGO_TARGET_DIR=/src/target PREFIX=/out
RUN deploy/build/deps.sh python && deploy/build/licenses.py >/out/THIRD-PARTY-LICENSES

FROM ${BASE}
# TLS connections to S3 need CA certificates. A base without apt must already have them.
RUN if [ ! -s /etc/ssl/certs/ca-certificates.crt ] && command -v apt-get; then \
        apt-get update \
        && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates \
        && apt-get clean && rm -rf /var/lib/apt/lists/*; \
    fi
RUN groupadd --gid 10001 mainstem \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/mainstem --shell /usr/sbin/nologin mainstem \
    && install -d -o mainstem -g mainstem -m 0750 /var/lib/mainstem /certs
ENV MAINSTEM_DATA_DIR=/var/lib/mainstem \
    MAINSTEM_MONITOR_LISTEN=127.0.0.1:7413 \
    MAINSTEM_LOG_FORMAT=json
USER mainstem
WORKDIR /var/lib/mainstem
VOLUME /var/lib/mainstem
# Clients, peers, monitor, other clusters.
EXPOSE 7411 7412 7413 7414
STOPSIGNAL SIGTERM
# Checks this node only; use `mainstem cluster health` for the cluster. The monitor port speaks plain HTTP even when clients need
# TLS. To change that port, set MAINSTEM_MONITOR_LISTEN rather than the flag.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["bash", "-c", "\
    exec 3<>/dev/tcp/127.0.0.1/${MAINSTEM_MONITOR_LISTEN##*:} && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 \
    && read -r _ code _ <&3 && ((code == 200))"]
ENTRYPOINT ["mainstem"]
CMD ["server"]
COPY --from=build /out/bin/mainstem /usr/local/bin/mainstem
COPY --from=build /src/LICENSE /out/THIRD-PARTY-LICENSES /usr/local/share/doc/mainstem/
# Fails if the binary needs a library that the image does not have.
RUN ["mainstem", "--version"]
