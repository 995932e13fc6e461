"""Loads crew/model in a thread, while the main thread keeps forking workers, which then load it too.

With the argument `c`, the workers are forked as by a server in C, such as uWSGI, which runs none of Python's fork
handlers. These workers only stay alive.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import sys
import threading
import time

import trimaran

LOADING_WORKERS_MAX = 12


def load() -> None:
    content = (trimaran.cached_path("crew/model") / "weights").read_bytes()
    os.write(1, content + b"\n")


def main() -> None:
    # `PyDLL` keeps the interpreter's lock, so that the child can return into Python.
    libc, context = ctypes.PyDLL(None), multiprocessing.get_context("fork")
    reader, writer = os.pipe()

    def wait_for_parent() -> None:
        libc.close(writer)
        libc.read(reader, ctypes.create_string_buffer(1), 1)
        libc._exit(0)

    def fork_idle_worker() -> None:
        if (libc.fork() if sys.argv[1] == "c" else os.fork()) == 0:
            wait_for_parent()

    # A fork right after each of these calls gives a worker the new descriptor or lock, without relying on a race.
    def fork_at_calls(_frame: object, event: str, function: object) -> None:
        if event == "c_return" and getattr(function, "__name__", "") in ("pipe", "socketpair", "flock"):
            fork_idle_worker()

    threading.setprofile(fork_at_calls)
    thread = threading.Thread(target=load)
    thread.start()
    workers: list[multiprocessing.process.BaseProcess] = []
    while sys.argv[1] != "c" and thread.is_alive() and len(workers) < LOADING_WORKERS_MAX:
        workers.append(context.Process(target=load))
        workers[-1].start()
        time.sleep(0.02)  # This spreads the forks over the import of the library and the start of the daemon.
    thread.join()
    for worker in workers:
        worker.join()
        assert worker.exitcode == 0


if __name__ == "__main__":
    main()
