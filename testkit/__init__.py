"""The parts that tests, chaos tests and benchmarks share: trackers, peers, processes, ports, links and waiting.

There is one way to start each thing. Trackers and peers as real processes: `trackers/processes.py` and
`peers/processes.py`. Trackers and peers inside the test's own process, for quick tests: `trackers/in_memory.py` and
`peers/devices.py`.
"""
