from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")


def batched(items: Iterable[T], size: int) -> Iterator[tuple[T, ...]]:
    """Yield tuples of `size` items; the last may be shorter. This is `itertools.batched` of Python 3.12."""
    remaining = iter(items)
    while batch := tuple(islice(remaining, size)):
        yield batch
