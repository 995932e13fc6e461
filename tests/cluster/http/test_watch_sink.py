"""Tests that a sink on an aborted connection never raises, because the hub uses sinks while applying the log."""

from __future__ import annotations

import asyncio

from cluster.http.endpoints.watch import StreamSink


class TornDown(asyncio.Transport):
    """Behaves like asyncio's TLS transport after `abort()`: `is_closing` is true, and other methods raise."""

    def is_closing(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        raise AttributeError("'NoneType' object has no attribute '_get_write_buffer_size'")

    def write(self, data: bytes | bytearray | memoryview) -> None:
        raise AttributeError("'NoneType' object has no attribute '_write_appdata'")


async def test_an_aborted_connection_ignores_writes() -> None:
    sink = StreamSink(TornDown(), position=lambda: "")
    sink.write(b"event")
    assert sink.queued_bytes() == 0
    assert sink.is_closed()
