# A three-node cluster on one machine, for testing. Build the image first, from deploy/Dockerfile.
#
#   openssl rand -hex 32 > deploy/compose/token
#   docker run --rm mainstem key generate > deploy/compose/admin.key
#   chmod 644 deploy/compose/{token,admin.key}    # for uid 10001; on a shared machine, make the directory private first
#   docker compose -f deploy/compose/cluster.yml up -d
#   docker compose -f deploy/compose/cluster.yml exec n1 mainstem cluster health --exit-when-healthy --nodes 3
#   export MAINSTEM_SERVER=127.0.0.1:7411,127.0.0.1:7421,127.0.0.1:7431 MAINSTEM_KEY_FILE=$PWD/deploy/compose/admin.key
#   mainstem stream create orders --subjects 'orders.>'
#
# The cluster is closed: every client needs an API key, and admin.key is the key of the user `admin`.
#
# `docker compose ... kill n2` triggers a failover, and `up -d n2` restarts the node. The nodes use a private network
# without encryption (MAINSTEM_INSECURE). On any other network, configure TLS (--tls-cert, --tls-key, --tls-peer-ca).
# See docs/operate/deploy.md.

x-node: &node
  image: ${MAINSTEM_IMAGE:-mainstem}
  restart: unless-stopped
  stop_grace_period: 90s
  secrets: [token, admin_key]

x-environment: &environment
  MAINSTEM_CLUSTER_NAME: compose
  MAINSTEM_TOKEN_FILE: /run/secrets/token
  MAINSTEM_ADMIN_KEY_FILE: /run/secrets/admin_key
  MAINSTEM_LISTEN: 0.0.0.0:7411
  MAINSTEM_PEER_LISTEN: 0.0.0.0:7412
  MAINSTEM_MONITOR_LISTEN: 0.0.0.0:7413
  MAINSTEM_INSECURE: "true"
  # Commands that `docker compose exec` starts run as the administrator.
  MAINSTEM_KEY_FILE: /run/secrets/admin_key
  MAINSTEM_INSECURE_KEY: "1"

services:
  n1:
    <<: *node
    # n1 bootstraps only after both other nodes confirm that no cluster exists. The flag can therefore stay: if n1 loses
    # its volume, it rejoins the cluster.
    command: [server, --bootstrap, --join, "n1:7412,n2:7412,n3:7412"]
    environment:
      <<: *environment
      MAINSTEM_NAME: n1
      MAINSTEM_ZONE: a
      MAINSTEM_ADVERTISE_PEER: n1:7412
      MAINSTEM_ADVERTISE_CLIENT: n1:7411
    ports: ["127.0.0.1:7411:7411", "127.0.0.1:7413:7413"]
    volumes: ["n1:/var/lib/mainstem"]
  n2:
    <<: *node
    # A node can join through any member; one reachable address is enough.
    command: [server, --join, "n1:7412,n3:7412"]
    environment:
      <<: *environment
      MAINSTEM_NAME: n2
      MAINSTEM_ZONE: b
      MAINSTEM_ADVERTISE_PEER: n2:7412
      MAINSTEM_ADVERTISE_CLIENT: n2:7411
    ports: ["127.0.0.1:7421:7411", "127.0.0.1:7423:7413"]
    volumes: ["n2:/var/lib/mainstem"]
  n3:
    <<: *node
    command: [server, --join, "n1:7412,n2:7412"]
    environment:
      <<: *environment
      MAINSTEM_NAME: n3
      MAINSTEM_ZONE: c
      MAINSTEM_ADVERTISE_PEER: n3:7412
      MAINSTEM_ADVERTISE_CLIENT: n3:7411
    ports: ["127.0.0.1:7431:7411", "127.0.0.1:7433:7413"]
    volumes: ["n3:/var/lib/mainstem"]

volumes:
  n1:
  n2:
  n3:

secrets:
  token:
    file: ./token
  admin_key:
    file: ./admin.key
