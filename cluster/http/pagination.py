"""Keyset pagination, for every list that can grow. `TrackerClient` joins the pages again.

Rows are ordered by a key, and the cursor is the key of a page's last row. So any node can serve the next page, and the
tracker keeps no state between pages. The pages are not a snapshot: together they contain every row that kept its key
throughout (a member's key changes with the role), and the events after the first page's revision bring them up to date.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from typing import Final, TypeVar

import msgspec

from cluster.service.replica_counts import ACCESSES_PER_ROW
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.state.meter import METER

PAGE_ROWS_MAX: Final = 2_000
PAGE_BYTES_MAX: Final = 1 << 20  # of the rows in JSON; a page has at least one row
PAGE_ACCESSES_MAX: Final = 100_000  # that the views of one page cause, for example to count seeders
_SCANNED_PER_ROW: Final = 50  # keys that are compared in the time in which one row is listed

Key = tuple[int, str]  # unique within a list, which is sorted by it
_Row = TypeVar("_Row")
_View = TypeVar("_View")


def paginate(
    service: Service,
    request: Request,
    rows: Collection[_Row],
    *,
    key: Callable[[_Row], Key],
    view: Callable[[_Row], _View | None],
    is_urgent: bool = False,
) -> tuple[list[_View], str]:
    """Return the views of the rows after the request's cursor, and the next cursor ("" on the last page).

    `view` returns None for a row that the caller may not see. The caller is charged for the page. Raises the
    `ProblemError` `overloaded` if its quota is used up, unless the list `is_urgent`.
    """
    cost = min(len(rows), PAGE_ROWS_MAX) + len(rows) // _SCANNED_PER_ROW
    if is_urgent:
        service.row_rate.owe(request, cost)
    else:
        service.row_rate.take(request, cost)
    after = cursor_key(request)
    remaining = rows if after is None else [row for row in rows if key(row) > after]
    views: list[_View] = []
    candidates = heapq.nsmallest(PAGE_ROWS_MAX + 1, remaining, key=key)
    size_bytes, cursor, accesses_before = 0, "", METER.accesses
    for count, row in enumerate(candidates):
        if count == PAGE_ROWS_MAX or METER.accesses - accesses_before > PAGE_ACCESSES_MAX:
            break
        if (shown := view(row)) is not None:
            size_bytes += len(msgspec.json.encode(shown))
            if views and size_bytes > PAGE_BYTES_MAX:
                break
            views.append(shown)
        number, name = key(row)
        cursor = f"{number}.{name}"
    else:
        cursor = ""
    service.row_rate.owe(request, (METER.accesses - accesses_before) // ACCESSES_PER_ROW - cost)
    return views, cursor


def cursor_key(request: Request) -> Key | None:
    """Return the key after which the page begins; None for the first page."""
    number, _, name = request.query.cursor.partition(".")
    return (int(number), name) if number else None


def name_range(request: Request) -> tuple[str, int]:
    """Return after which name the page begins, and how many rows `paginate` needs, for a query with its own index."""
    _, after = cursor_key(request) or (0, "")
    return after, PAGE_ROWS_MAX + 1
