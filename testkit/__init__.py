"""Helpers shared by the tests, chaos tests and benchmarks: trackers, peers, processes, ports, proxies and polling.

`trackers.processes` and `peers.processes` start trackers and peers as real processes. `trackers.in_memory` and
`peers.devices` run them inside the test process, which is faster.
"""
