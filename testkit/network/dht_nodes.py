"""Runs a private BitTorrent DHT (BEP 5) of libtorrent nodes. Its arguments are HOST PORT...

The process prints `ready` once the nodes have found one another, and then prints every DHT packet in hex.
"""

from __future__ import annotations

import random
import sys
import time

import libtorrent

SETTINGS = {
    **dict.fromkeys(("enable_lsd", "enable_upnp", "enable_natpmp", "dht_ignore_dark_internet"), False),
    # All nodes have one IP address.
    **dict.fromkeys(
        ("dht_restrict_routing_ips", "dht_restrict_search_ips", "dht_prefer_verified_node_ids"), False
    ),
    "dht_block_ratelimit": 100_000,
    "dht_upload_rate_limit": 10_000_000,
    "dht_bootstrap_nodes": "",
    "alert_mask": libtorrent.alert.category_t.dht_log_notification,
}


def main() -> None:
    host, ports = sys.argv[1], [int(word) for word in sys.argv[2:]]
    nodes = [libtorrent.session(SETTINGS | {"listen_interfaces": f"{host}:{port}"}) for port in ports]
    while unconnected := [node for node in nodes if node.status().dht_nodes < len(nodes) * 2 // 3]:
        for node in unconnected:
            node.add_dht_node((host.strip("[]"), random.choice(ports)))
            node.pop_alerts()
        time.sleep(0.02)
    print("ready", flush=True)
    while True:
        for node in nodes:
            for alert in node.pop_alerts():
                if alert.what() == "dht_pkt":
                    print(bytes(alert.pkt_buf).hex(), flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
