# Three trackers on one Linux host. See docs/guides/containers.md for the steps.
# A node with an empty volume fails to start, until `tracker init` has created or joined a cluster in that volume.
name: trimaran

x-node: &node
  image: trimaran
  network_mode: host # A tracker must see the real addresses of peers.
  read_only: true
  cap_drop: [ALL]
  restart: always # Podman starts no other containers at boot.

services:
  n1:
    <<: *node
    environment:
      TRIMARAN_NODE_ID: n1
      TRIMARAN_HTTP: ${TRACKER_HOST:?set it in .env to the name of this host}:7000
      TRIMARAN_RAFT: localhost:7100
    volumes: [n1:/data]
  n2:
    <<: *node
    environment:
      TRIMARAN_NODE_ID: n2
      TRIMARAN_HTTP: ${TRACKER_HOST:?set it in .env to the name of this host}:7001
      TRIMARAN_RAFT: localhost:7101
    volumes: [n2:/data]
  n3:
    <<: *node
    environment:
      TRIMARAN_NODE_ID: n3
      TRIMARAN_HTTP: ${TRACKER_HOST:?set it in .env to the name of this host}:7002
      TRIMARAN_RAFT: localhost:7102
    volumes: [n3:/data]

volumes:
  n1:
  n2:
  n3:
