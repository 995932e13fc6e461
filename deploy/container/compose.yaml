# Three trackers on one Linux host: TRACKER_HOST=its.name docker compose up -d
# They use host networking, because a tracker must see the real addresses of peers.
name: trimaran

x-node: &node
  image: trimaran
  entrypoint: [init-node, trimaran, tracker, run]
  network_mode: host
  read_only: true
  cap_drop: [ALL]
  restart: unless-stopped

services:
  n1:
    <<: *node
    environment:
      FIRST_NODE: n1
      JOIN_WITH: /second/node # If n1 loses its volume, it must rejoin instead of creating a second cluster.
      TRIMARAN_NODE_ID: n1
      TRIMARAN_HTTP: ${TRACKER_HOST:-localhost}:7000
      TRIMARAN_RAFT: localhost:7100
    volumes: [n1:/data, n2:/second:ro]
  n2:
    <<: *node
    depends_on: [n1]
    environment:
      JOIN_WITH: /first/node
      TRIMARAN_NODE_ID: n2
      TRIMARAN_HTTP: ${TRACKER_HOST:-localhost}:7001
      TRIMARAN_RAFT: localhost:7101
    volumes: [n2:/data, n1:/first:ro]
  n3:
    <<: *node
    depends_on: [n1]
    environment:
      JOIN_WITH: /first/node
      TRIMARAN_NODE_ID: n3
      TRIMARAN_HTTP: ${TRACKER_HOST:-localhost}:7002
      TRIMARAN_RAFT: localhost:7102
    volumes: [n3:/data, n1:/first:ro]

volumes:
  n1:
  n2:
  n3:
