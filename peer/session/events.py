from cluster.api.types import AnnounceResponse
from cluster.client.errors import TrackerError


class SessionEvents:
    """Callbacks from a session to its `Host`. They do nothing by default."""

    def engine_started(self) -> None: ...

    def join_requests_changed(self) -> None:
        """The requests to join any group of the user, or this device's request to run a tracker, may have changed."""

    def access_ended(self) -> None:
        """The user has logged out, or the login was replaced."""

    def login_rejected(self, rejection: TrackerError | None) -> None:
        """The trackers reject the engine's login. The engine may still be starting."""

    def announced(self, answer: AnnounceResponse) -> None:
        """A tracker has responded to an announce."""

    async def closing(self) -> None:
        """The session is closing, and is about to stop the engine."""
