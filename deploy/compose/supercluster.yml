# Two regions of three nodes each on one machine, linked over TLS with generated certificates. Build the image first,
# from deploy/Dockerfile.
#
#   openssl rand -hex 32 > deploy/compose/token
#   docker run --rm mainstem key generate > deploy/compose/admin.key
#   chmod 644 deploy/compose/{token,admin.key}    # for uid 10001; on a shared machine, make the directory private first
#   docker compose -f deploy/compose/supercluster.yml up -d
#   docker compose -f deploy/compose/supercluster.yml exec eu1 mainstem cluster health --exit-when-healthy --nodes 3
#   docker compose -f deploy/compose/supercluster.yml exec eu1 mainstem gateway ls
#   docker compose -f deploy/compose/supercluster.yml exec eu1 mainstem stream create orders
#   docker compose -f deploy/compose/supercluster.yml exec us1 mainstem region protect --from eu '*/*'
#
# Both clusters are closed, and admin.key is the key of the user `admin` in each. The links share names and users, so
# the key of this user works in both regions:
#
#   docker compose -f deploy/compose/supercluster.yml exec eu1 mainstem user create shop --publish orders
#
# `docker compose ... kill eu1 eu2 eu3` simulates the loss of a region, and `up -d` restarts it;
# docs/operate/region-failover.md has the procedure. Links between the regions are encrypted. Client and peer traffic
# is not (MAINSTEM_INSECURE), and all nodes share the network `wan`. On any other network, configure TLS as described in
# cluster.yml.

x-node: &node
  image: ${MAINSTEM_IMAGE:-mainstem}
  restart: unless-stopped
  stop_grace_period: 90s
  secrets: [token, admin_key]
  depends_on:
    certs:
      condition: service_completed_successfully

x-environment: &environment
  MAINSTEM_REJOIN: "true"
  MAINSTEM_TOKEN_FILE: /run/secrets/token
  MAINSTEM_ADMIN_KEY_FILE: /run/secrets/admin_key
  MAINSTEM_LISTEN: 0.0.0.0:7411
  MAINSTEM_PEER_LISTEN: 0.0.0.0:7412
  MAINSTEM_MONITOR_LISTEN: 0.0.0.0:7413
  MAINSTEM_GATEWAY_LISTEN: 0.0.0.0:7414
  MAINSTEM_GATEWAY_CA: /certs/ca.pem
  MAINSTEM_GATEWAY_REMOTES: >-
    eu eu1:7414 allow=read,publish,mirror,take-over share=names,users;
    us us1:7414 allow=read,publish,mirror,take-over share=names,users
  MAINSTEM_INSECURE: "true"
  # Commands that `docker compose exec` starts run as the administrator.
  MAINSTEM_KEY_FILE: /run/secrets/admin_key
  MAINSTEM_INSECURE_KEY: "1"

x-eu: &eu
  <<: *environment
  MAINSTEM_CLUSTER_NAME: eu
  MAINSTEM_GATEWAY_CERT: /certs/eu.pem
  MAINSTEM_GATEWAY_KEY: /certs/eu-key.pem

x-us: &us
  <<: *environment
  MAINSTEM_CLUSTER_NAME: us
  MAINSTEM_GATEWAY_CERT: /certs/us.pem
  MAINSTEM_GATEWAY_KEY: /certs/us-key.pem

services:
  # Reuses the existing CA and certificates when it runs again.
  certs:
    image: ${MAINSTEM_IMAGE:-mainstem}
    command: [certs, --clusters, "eu,us", --hosts, "eu1,eu2,eu3,us1,us2,us3", --out, /certs]
    volumes: ["certs:/certs"]

  eu1:
    <<: *node
    command: [server, --bootstrap, --join, "eu1:7412,eu2:7412,eu3:7412"]
    environment:
      <<: *eu
      MAINSTEM_NAME: eu1
      MAINSTEM_ADVERTISE_PEER: eu1:7412
      MAINSTEM_ADVERTISE_CLIENT: eu1:7411
      MAINSTEM_GATEWAY_ADVERTISE: eu1:7414
    ports: ["127.0.0.1:7411:7411", "127.0.0.1:7413:7413"]
    networks: [eu, wan]
    volumes: ["eu1:/var/lib/mainstem", "certs:/certs:ro"]
  eu2:
    <<: *node
    command: [server, --join, "eu1:7412,eu3:7412"]
    environment:
      <<: *eu
      MAINSTEM_NAME: eu2
      MAINSTEM_ADVERTISE_PEER: eu2:7412
      MAINSTEM_ADVERTISE_CLIENT: eu2:7411
      MAINSTEM_GATEWAY_ADVERTISE: eu2:7414
    networks: [eu, wan]
    volumes: ["eu2:/var/lib/mainstem", "certs:/certs:ro"]
  eu3:
    <<: *node
    command: [server, --join, "eu1:7412,eu2:7412"]
    environment:
      <<: *eu
      MAINSTEM_NAME: eu3
      MAINSTEM_ADVERTISE_PEER: eu3:7412
      MAINSTEM_ADVERTISE_CLIENT: eu3:7411
      MAINSTEM_GATEWAY_ADVERTISE: eu3:7414
    networks: [eu, wan]
    volumes: ["eu3:/var/lib/mainstem", "certs:/certs:ro"]

  us1:
    <<: *node
    command: [server, --bootstrap, --join, "us1:7412,us2:7412,us3:7412"]
    environment:
      <<: *us
      MAINSTEM_NAME: us1
      MAINSTEM_ADVERTISE_PEER: us1:7412
      MAINSTEM_ADVERTISE_CLIENT: us1:7411
      MAINSTEM_GATEWAY_ADVERTISE: us1:7414
    ports: ["127.0.0.1:7511:7411", "127.0.0.1:7513:7413"]
    networks: [us, wan]
    volumes: ["us1:/var/lib/mainstem", "certs:/certs:ro"]
  us2:
    <<: *node
    command: [server, --join, "us1:7412,us3:7412"]
    environment:
      <<: *us
      MAINSTEM_NAME: us2
      MAINSTEM_ADVERTISE_PEER: us2:7412
      MAINSTEM_ADVERTISE_CLIENT: us2:7411
      MAINSTEM_GATEWAY_ADVERTISE: us2:7414
    networks: [us, wan]
    volumes: ["us2:/var/lib/mainstem", "certs:/certs:ro"]
  us3:
    <<: *node
    command: [server, --join, "us1:7412,us2:7412"]
    environment:
      <<: *us
      MAINSTEM_NAME: us3
      MAINSTEM_ADVERTISE_PEER: us3:7412
      MAINSTEM_ADVERTISE_CLIENT: us3:7411
      MAINSTEM_GATEWAY_ADVERTISE: us3:7414
    networks: [us, wan]
    volumes: ["us3:/var/lib/mainstem", "certs:/certs:ro"]

networks:
  eu:
  us:
  wan:

volumes:
  certs:
  eu1:
  eu2:
  eu3:
  us1:
  us2:
  us3:

secrets:
  token:
    file: ./token
  admin_key:
    file: ./admin.key
