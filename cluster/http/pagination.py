"""Keyset (cursor) pagination for all list responses that can grow. `TrackerClient` reassembles the pages.

Rows are sorted by a key, and the cursor is the key of the last row on a page. The tracker keeps no state
between pages, so any node can serve the next page.

The pages do not form a snapshot. Together they contain every row whose key did not change in the meantime,
and a client can bring them up to date by watching from the first page's revision.

`service.row_rate` limits the rows that one caller reads per second, and `METER` counts the actual table accesses, so
that expensive views are charged too.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from typing import Final

import msgspec

from cluster.service.replica_counts import ACCESSES_PER_ROW
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.state.meter import METER

PAGE_ROWS_MAX: Final = 2_000
PAGE_BYTES_MAX: Final = 1 << 20  # The JSON size of a page's rows. A page always holds at least one row.
PAGE_ACCESSES_MAX: Final = 100_000  # Table accesses for building one page's views, such as counting seeders.
SCANNED_PER_ROW: Final = 50  # Comparing this many keys is charged as one row.

Key = tuple[int, str]  # The sort key of a row. It must be unique within its list.


def paginate[RowT, ViewT, Row, View](
    service: Service,
    request: Request,
    rows: Collection[RowT],
    *,
    key: Callable[[RowT], Key],
    view: Callable[[RowT], ViewT | None],
    is_urgent: bool = False,
) -> tuple[list[ViewT], str]:
    """Return the views of the rows after the request's cursor, and the next cursor ("" on the last page).

    `rows` may be in any order. `view` converts a row for the response, or returns None to omit it. The page
    is charged to the caller's row rate limit. Raises `ProblemError` (`overloaded`) if the caller is over that
    limit, unless `is_urgent` is set.
    """
    cost = min(len(rows), PAGE_ROWS_MAX) + len(rows) // SCANNED_PER_ROW
    if is_urgent:
        service.row_rate.charge_after(request, cost)
    else:
        service.row_rate.take(request, cost)
    after = cursor_key(request)
    remaining = rows if after is None else [row for row in rows if key(row) > after]
    views: list[ViewT] = []
    # One extra row shows whether there is another page.
    candidates = heapq.nsmallest(PAGE_ROWS_MAX + 1, remaining, key=key)
    size_bytes = 0
    cursor = ""
    accesses_before = METER.accesses
    for count, row in enumerate(candidates):
        if count == PAGE_ROWS_MAX or METER.accesses - accesses_before > PAGE_ACCESSES_MAX:
            break
        row_view = view(row)
        if row_view is not None:
            size_bytes += len(msgspec.json.encode(row_view))
            if views and size_bytes > PAGE_BYTES_MAX:
                break
            views.append(row_view)
        number, name = key(row)
        cursor = f"{number}.{name}"
    else:
        cursor = ""  # No limit was reached, so this is the last page.
    # Charge what the views cost beyond the estimate. A negative amount is ignored.
    service.row_rate.charge_after(request, (METER.accesses - accesses_before) // ACCESSES_PER_ROW - cost)
    return views, cursor


def cursor_key(request: Request) -> Key | None:
    """Parse the request's cursor into the key after which the page starts.

    Returns None for the first page.
    """
    number, _, name = request.query.cursor.partition(".")
    return (int(number), name) if number else None


def name_range(request: Request) -> tuple[str, int]:
    """Return the name after which the page starts, and the number of rows that `paginate` needs.

    A query with its own name index uses these values to fetch one page instead of all rows.
    """
    _, after = cursor_key(request) or (0, "")
    return after, PAGE_ROWS_MAX + 1
