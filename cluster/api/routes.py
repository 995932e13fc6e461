"""The route table: every route of the HTTP API, with its types and the access that it needs.

The dispatcher, the client, the OpenAPI document and `docs/reference/http.md` are built from this table.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from cluster.api import parameters as p
from cluster.api import types as t
from state_machine import limits

BODY_BYTES_MAX = 32 << 10  # unless a route allows more
_FACT_BYTES_MAX = 1024  # of a `FactBody` in JSON, with the longest names


class Access(StrEnum):
    """The callers that a route admits. The state machine checks the caller's role in a group."""

    OPEN = "open"  # everyone who can reach the node
    SESSION = "session"  # a signed-in user
    OPERATOR = "operator"  # the holder of an operator's client certificate, issued by the cluster's CA
    INVITE = "invite"  # a machine whose request body has the secret of an invite


@dataclass(frozen=True, slots=True)
class Route:
    name: str  # also the name of the handler (`cluster/http/`) and of the client's method (`cluster/client/client.py`)
    method: str
    path: str  # with {parameters}
    access: Access
    summary: str
    body: type | None = None
    answer: type | None = None  # None: the answer is not JSON of `types.py`
    writes: bool = False  # needs an Idempotency-Key
    in_group: bool = False  # the resource belongs to a group, and is always read linearizably
    body_bytes_max: int = BODY_BYTES_MAX
    query: type[p.Query] | None = None  # None: see `query_type`
    is_idempotent: bool = False  # repeating it does no harm, even without an Idempotency-Key

    @property
    def query_type(self) -> type[p.Query]:
        if self.query is not None:
            return self.query
        if self.answer is not None and issubclass(self.answer, t.Page):
            return p.PageQuery if self.access is Access.SESSION else p.OperatorPageQuery
        return p.ReadQuery if self.method == "GET" and self.access is Access.SESSION else p.Query

    @property
    def is_repeatable(self) -> bool:
        """Whether a client may send the request again when it does not know the outcome."""
        return self.method == "GET" or self.writes or self.is_idempotent


OPEN, SESSION, OPERATOR, INVITE = Access.OPEN, Access.SESSION, Access.OPERATOR, Access.INVITE

# fmt: off
ROUTES: tuple[Route, ...] = (
    # the cluster
    Route("status", "GET", "/v1/status", OPEN,
          "Show the cluster as this node sees it", answer=t.StatusAnswer),
    Route("show_ca", "GET", "/v1/ca", OPEN,
          "Show the certificate of the cluster's CA, in PEM"),
    Route("list_nodes", "GET", "/v1/cluster/nodes", OPERATOR,
          "List the nodes", answer=t.StatusAnswer),
    Route("add_node", "POST", "/v1/cluster/nodes", OPERATOR,
          "Add a node", body=t.AddNodeBody, answer=t.Done),
    Route("remove_node", "DELETE", "/v1/cluster/nodes/{id}", OPERATOR,
          "Remove a node", answer=t.RemoveNodeAnswer),
    Route("invite_node", "POST", "/v1/cluster/invites", OPERATOR,
          "Create an invite for a new node", body=t.InviteBody, answer=t.InviteAnswer),
    Route("create_tracker_link", "POST", "/v1/cluster/links", OPERATOR,
          "Create a tracker link: an invite for any computer; member nodes may do this, too",
          body=t.TrackerLinkBody, answer=t.TrackerLinkAnswer, writes=True),
    Route("list_tracker_links", "GET", "/v1/cluster/links", OPERATOR,
          "List the open tracker links and invites", answer=t.TrackerLinksAnswer),
    Route("revoke_tracker_link", "DELETE", "/v1/cluster/links/{link_id}", OPERATOR,
          "End a tracker link or an invite, or with `all` every one", answer=t.LinksEndedAnswer, writes=True),
    Route("join_node", "POST", "/v1/cluster/joins", INVITE,
          "Join the cluster with an invite", body=t.JoinBody, answer=t.JoinAnswer, is_idempotent=True),
    Route("transfer_leadership", "POST", "/v1/cluster/leader", OPERATOR,
          "Make another node the leader", body=t.TransferBody, answer=t.Done),
    Route("create_operator", "POST", "/v1/cluster/operators", OPERATOR,
          "Certify and list an operator, or renew a certificate; member nodes may do this, too",
          body=t.OperatorBody, answer=t.OperatorAnswer, is_idempotent=True),
    Route("list_operators", "GET", "/v1/cluster/operators", OPERATOR,
          "List the operators", answer=t.OperatorsAnswer),
    Route("revoke_operator", "DELETE", "/v1/cluster/operators/{key}", OPERATOR,
          "Revoke an operator", answer=t.Done, is_idempotent=True),
    Route("operators_log", "GET", "/v1/cluster/log", OPERATOR,
          "Show the last 10,000 acts of operators", answer=t.OperatorsLogAnswer, query=p.OperatorsLogQuery),
    Route("download_snapshot", "GET", "/v1/cluster/snapshot", OPERATOR,
          "Send the replicated state as a snapshot file"),
    Route("confirm_snapshot", "POST", "/v1/cluster/snapshot", OPERATOR,
          "Note that a snapshot is checked and on the disk", answer=t.Done, is_idempotent=True),
    Route("next_ca", "POST", "/v1/cluster/ca", OPERATOR,
          "Make the next CA, and let this node use it", answer=t.CaKeyAnswer, is_idempotent=True),
    Route("use_ca", "PUT", "/v1/cluster/ca", OPERATOR,
          "Let this node use the next CA", body=t.CaKeyBody, answer=t.Done, body_bytes_max=128 << 10,
          is_idempotent=True),
    # users
    Route("show_quotas", "GET", "/v1/cluster/quotas", OPERATOR,
          "Show the quotas", answer=t.QuotasAnswer),
    Route("set_quota", "PUT", "/v1/cluster/quotas", OPERATOR,
          "Set one quota", body=t.QuotaBody, answer=t.Done, writes=True),
    Route("set_policy", "PUT", "/v1/policy", OPERATOR,
          "Set whether registration needs an invitation", body=t.PolicyBody, answer=t.Done, is_idempotent=True),
    Route("create_invitation", "POST", "/v1/invitations", OPERATOR,
          "Create an invitation for a new user", body=t.InvitationBody, answer=t.InvitationAnswer),
    Route("reset_password", "PUT", "/v1/cluster/users/{user}/password", OPERATOR,
          "Set a new password for a user", body=t.ResetBody, answer=t.Done, writes=True),
    Route("recover_user", "POST", "/v1/cluster/users/{user}/links", OPERATOR,
          "End all passwords and sessions of a user, and create a device link in their place",
          body=t.RecoveryBody, answer=t.DeviceLinkAnswer, writes=True),
    Route("list_users", "GET", "/v1/cluster/users", OPERATOR,
          "List the users", answer=t.UsersAnswer),
    Route("show_user", "GET", "/v1/cluster/users/{user}", OPERATOR,
          "Show a user with groups and peers", answer=t.UserAnswer),
    Route("export_user", "GET", "/v1/cluster/users/{user}/export", OPERATOR,
          "Show what the cluster stores about a user", answer=t.UserExportAnswer),
    Route("disable_user", "PUT", "/v1/cluster/users/{user}/disabled", OPERATOR,
          "Keep a user from signing in, and end all sessions and transfers of the user",
          answer=t.Done, writes=True),
    Route("enable_user", "DELETE", "/v1/cluster/users/{user}/disabled", OPERATOR,
          "Let a disabled user sign in again", answer=t.Done, writes=True),
    Route("delete_user", "DELETE", "/v1/cluster/users/{user}", OPERATOR,
          "Delete a user. Owned groups go to their next admin", answer=t.Done, writes=True),
    Route("register", "POST", "/v1/users", OPEN,
          "Register", body=t.RegisterBody, answer=t.RegisterAnswer, writes=True),
    Route("login", "POST", "/v1/sessions", OPEN,
          "Sign in", body=t.SessionBody, answer=t.SessionAnswer, is_idempotent=True),
    Route("logout", "DELETE", "/v1/sessions/current", SESSION,
          "Sign out", answer=t.Done, writes=True),
    Route("whoami", "GET", "/v1/sessions/current", SESSION,
          "Show the user of the session", answer=t.WhoAnswer),
    Route("change_password", "PUT", "/v1/users/me/password", SESSION,
          "Change the password", body=t.PasswordBody, answer=t.Done, writes=True),
    # groups
    Route("list_all_groups", "GET", "/v1/cluster/groups", OPERATOR,
          "List all groups", answer=t.GroupsAnswer),
    Route("assign_group", "PUT", "/v1/cluster/groups/{g}/owner", OPERATOR,
          "Make a member the owner of a group", body=t.OwnerBody, answer=t.Done, writes=True),
    Route("list_groups", "GET", "/v1/groups", SESSION,
          "List the groups that the caller may see", answer=t.GroupsAnswer,
          query=p.GroupsQuery),
    Route("create_group", "POST", "/v1/groups", SESSION,
          "Create a group", body=t.GroupBody, answer=t.Done, writes=True),
    Route("show_group", "GET", "/v1/groups/{g}", SESSION,
          "Show a group and its members", answer=t.GroupAnswer, in_group=True),
    Route("delete_group", "DELETE", "/v1/groups/{g}", SESSION,
          "Delete a group", answer=t.Done, writes=True, in_group=True),
    Route("list_members", "GET", "/v1/groups/{g}/members", SESSION,
          "List the members of a group", answer=t.GroupAnswer, in_group=True),
    Route("put_member", "PUT", "/v1/groups/{g}/members/{user}", SESSION,
          "Accept a user, change a member's role, or transfer the group",
          body=t.MemberBody, answer=t.Done, writes=True, in_group=True),
    Route("remove_member", "DELETE", "/v1/groups/{g}/members/{user}", SESSION,
          "Leave a group, or remove another member", answer=t.LinksEndedAnswer, writes=True, in_group=True),
    Route("allow_guest_links", "PUT", "/v1/groups/{g}/guest-links", SESSION,
          "Allow or end guest links to the group's files",
          body=t.GuestLinksBody, answer=t.Done, writes=True, in_group=True),
    Route("set_editors", "PUT", "/v1/groups/{g}/editors", SESSION,
          "Choose who may replace the group's files",
          body=t.EditorsBody, answer=t.Done, writes=True, in_group=True),
    Route("set_offline_time", "PUT", "/v1/groups/{g}/offline", SESSION,
          "Choose how long members go on while no tracker answers",
          body=t.OfflineBody, answer=t.Done, writes=True, in_group=True),
    Route("list_join_requests", "GET", "/v1/groups/{g}/join-requests", SESSION,
          "List the requests to join", answer=t.JoinRequestsAnswer, in_group=True),
    Route("request_join", "POST", "/v1/groups/{g}/join-requests", SESSION,
          "Ask to join a group", answer=t.Done, writes=True),
    Route("reject_all_requests", "DELETE", "/v1/groups/{g}/join-requests", SESSION,
          "Reject all requests to join", answer=t.Done, writes=True, in_group=True),
    Route("delete_join_request", "DELETE", "/v1/groups/{g}/join-requests/{user}", SESSION,
          "Withdraw one's own request to join, or reject another user's", answer=t.Done, writes=True),
    Route("list_links", "GET", "/v1/groups/{g}/links", SESSION,
          "List the links with which people can enter the group", answer=t.GroupLinksAnswer, in_group=True),
    Route("create_link", "POST", "/v1/groups/{g}/links", SESSION,
          "Create a link", body=t.GroupLinkBody, answer=t.GroupLinkAnswer, writes=True, in_group=True),
    Route("revoke_link", "DELETE", "/v1/groups/{g}/links/{link_id}", SESSION,
          "End a link, or with `all` every link of the group",
          answer=t.LinksEndedAnswer, writes=True, in_group=True),
    Route("enter_group", "POST", "/v1/groups/{g}/entries", SESSION,
          "Enter a group with a link", body=t.EntryBody, answer=t.EntryAnswer, writes=True),
    Route("register_by_link", "POST", "/v1/groups/{g}/accounts", OPEN,
          "Register, and enter a group with a link",
          body=t.RegisterByLinkBody, answer=t.EntryAnswer, writes=True),
    Route("group_log", "GET", "/v1/groups/{g}/log", SESSION,
          "Show the log of changes to members and their rights", answer=t.LogAnswer, in_group=True),
    # access keys
    Route("list_access_keys", "GET", "/v1/groups/{g}/access-keys", SESSION,
          "List the keys with which computers sign in to the group", answer=t.AccessKeysAnswer, in_group=True),
    Route("create_access_key", "POST", "/v1/groups/{g}/access-keys", SESSION,
          "Create an access key", body=t.AccessKeyBody, answer=t.AccessKeyAnswer, writes=True, in_group=True),
    Route("revoke_access_key", "DELETE", "/v1/groups/{g}/access-keys/{name}", SESSION,
          "End an access key, with its sessions and tokens", answer=t.Done, writes=True, in_group=True),
    Route("login_with_key", "POST", "/v1/groups/{g}/sessions", OPEN,
          "Sign in with an access key, bind a peer to it, and issue the peer's certificate",
          body=t.KeySessionBody, answer=t.KeySessionAnswer, is_idempotent=True),
    # files
    Route("list_files", "GET", "/v1/groups/{g}/files", SESSION,
          "List the files of a group", answer=t.FilesAnswer, in_group=True, query=p.FilesQuery),
    Route("show_file", "GET", "/v1/groups/{g}/files/{name}", SESSION,
          "Show a file", answer=t.FileAnswer, in_group=True, query=p.VersionQuery),
    Route("publish_file", "PUT", "/v1/groups/{g}/files/{name}", SESSION,
          "Share a file, or replace it", body=t.FileBody, answer=t.FileAnswer, writes=True, in_group=True),
    Route("remove_file", "DELETE", "/v1/groups/{g}/files/{name}", SESSION,
          "Remove a file from the group", answer=t.Done, writes=True, in_group=True),
    Route("rename_file", "POST", "/v1/groups/{g}/files/{name}/rename", SESSION,
          "Rename a file", body=t.RenameBody, answer=t.FileAnswer, writes=True, in_group=True),
    Route("list_versions", "GET", "/v1/groups/{g}/files/{name}/versions", SESSION,
          "List the versions of a file", answer=t.VersionsAnswer, in_group=True, query=p.FilesQuery),
    Route("revert_file", "POST", "/v1/groups/{g}/files/{name}/versions", SESSION,
          "Publish the content of an earlier version as a new version",
          body=t.RevertBody, answer=t.FileAnswer, writes=True, in_group=True),
    Route("remove_version", "DELETE", "/v1/groups/{g}/files/{name}/versions/{version}", SESSION,
          "Withdraw an earlier version of a file", answer=t.Done, writes=True, in_group=True),
    # followers
    Route("put_follower", "PUT", "/v1/groups/{g}/followers/{peer_id}", SESSION,
          "Report how far a follower is with the files of a group", body=t.FollowerBody, answer=t.FollowerAnswer, in_group=True,
          body_bytes_max=64 << 10, is_idempotent=True),
    Route("show_rollout", "GET", "/v1/groups/{g}/files/{name}/rollout", SESSION,
          "Show how far the followers are with a file", answer=t.RolloutAnswer, in_group=True,
          query=p.RolloutQuery),
    # keepers and copies
    Route("list_copies", "GET", "/v1/groups/{g}/files/{name}/copies", SESSION,
          "List the computers that have a version of a file", answer=t.CopiesAnswer, in_group=True,
          query=p.CopiesQuery),
    Route("show_risk", "GET", "/v1/groups/{g}/copies", SESSION,
          "Count the files that one lost computer could cost", answer=t.RiskAnswer, in_group=True),
    Route("count_last_copies", "GET", "/v1/groups/{g}/last-copies", SESSION,
          "Count what would be lost with some computers", answer=t.LastCopiesAnswer, in_group=True,
          query=p.LastCopiesQuery),
    Route("set_copies", "PUT", "/v1/groups/{g}/copies", SESSION,
          "Set how many keepers should hold each version",
          body=t.CopiesBody, answer=t.Done, writes=True, in_group=True),
    Route("list_keepers", "GET", "/v1/groups/{g}/keepers", SESSION,
          "List the keepers of a group", answer=t.KeepersAnswer, in_group=True),
    Route("put_keeper", "PUT", "/v1/groups/{g}/keepers/{peer_id}", SESSION,
          "Make one of the caller's peers a keeper", answer=t.Done, writes=True, in_group=True),
    Route("accept_keeper", "PUT", "/v1/groups/{g}/keepers/{peer_id}/accepted", SESSION,
          "Accept the keeper of a member", answer=t.Done, writes=True, in_group=True),
    Route("remove_keeper", "DELETE", "/v1/groups/{g}/keepers/{peer_id}", SESSION,
          "End a keeper. Its files stay on its disk", answer=t.Done, writes=True, in_group=True),
    Route("list_duties", "POST", "/v1/groups/{g}/keepers/{peer_id}/duties", SESSION,
          "Show a keeper which of some files need it", body=t.DutiesBody, answer=t.DutiesAnswer, in_group=True,
          body_bytes_max=128 << 10, is_idempotent=True),
    Route("change_claims", "POST", "/v1/groups/{g}/keepers/{peer_id}/claims", SESSION,
          "Claim and release files, as a keeper", body=t.ClaimsBody, answer=t.ClaimsAnswer, in_group=True,
          body_bytes_max=256 << 10, is_idempotent=True),
    Route("list_removed", "GET", "/v1/groups/{g}/removed", SESSION,
          "List the removed files that keepers hold", answer=t.RemovedAnswer, in_group=True),
    Route("restore_file", "POST", "/v1/groups/{g}/removed/{name}", SESSION,
          "Bring a removed file back", body=t.RestoreBody, answer=t.FileAnswer, writes=True, in_group=True),
    Route("purge_file", "DELETE", "/v1/groups/{g}/removed/{name}", SESSION,
          "Let the keepers delete a removed file", answer=t.Done, writes=True, in_group=True,
          query=p.PurgeQuery),
    # peers
    Route("show_swarm", "GET", "/v1/groups/{g}/files/{name}/swarm", SESSION,
          "Show up to 30 peers that have pieces of a file", answer=t.SwarmAnswer, in_group=True,
          query=p.SwarmQuery),
    Route("report_peer", "POST", "/v1/groups/{g}/reports", SESSION,
          "Report a peer that sent a wrong piece or is unreachable",
          body=t.ReportBody, answer=t.Done, writes=True, in_group=True),
    Route("list_quarantine", "GET", "/v1/groups/{g}/quarantine", SESSION,
          "List the quarantined peers", answer=t.QuarantineAnswer, in_group=True),
    Route("lift_quarantine", "DELETE", "/v1/groups/{g}/quarantine/{peer_id}", SESSION,
          "Lift the quarantine of a peer", answer=t.Done, writes=True, in_group=True),
    # tokens
    Route("issue_token", "POST", "/v1/groups/{g}/tokens", SESSION,
          "Issue a token for fetching pieces of the group's files",
          body=t.TokenBody, answer=t.TokenAnswer, in_group=True, is_idempotent=True),
    Route("list_revocations", "GET", "/v1/groups/{g}/revocations", SESSION,
          "List the revocations of the group's tokens", answer=t.RevocationsAnswer, in_group=True),
    Route("list_unaware_peers", "GET", "/v1/groups/{g}/members/{user}/unaware-peers", SESSION,
          "List the peers that have not confirmed the user's removal", answer=t.UnawareAnswer, in_group=True),
    Route("note_heard", "PUT", "/v1/peers/{peer_id}/heard", SESSION,
          "Confirm that a peer has saved the revocations", body=t.HeardBody, answer=t.Done, is_idempotent=True),
    Route("list_signing_keys", "GET", "/v1/keys", SESSION,
          "List the public keys that verify sessions and tokens", answer=t.KeysAnswer),
    # peers
    Route("list_peers", "GET", "/v1/peers", SESSION,
          "List the caller's peers", answer=t.OwnPeersAnswer),
    Route("remove_peer", "DELETE", "/v1/peers/{peer_id}", SESSION,
          "Remove one of the caller's peers and its copies, and end their sessions and passwords",
          answer=t.Done, writes=True),
    Route("create_device_link", "POST", "/v1/peers/{peer_id}/links", SESSION,
          "Create a link with which one more computer signs in as the caller",
          body=t.DeviceLinkBody, answer=t.DeviceLinkAnswer, writes=True),
    Route("revoke_device_links", "DELETE", "/v1/users/me/links", SESSION,
          "End the caller's unused device links", answer=t.LinksEndedAnswer, writes=True),
    Route("use_device_link", "POST", "/v1/peers", OPEN,
          "Add a computer with a device link, and give it a password of its own",
          body=t.NewComputerBody, answer=t.Done, writes=True),
    Route("claim_run", "POST", "/v1/peers/{peer_id}/runs", SESSION,
          "Note which process has the peer's key, so that a copied home is found",
          body=t.RunBody, answer=t.RunAnswer, writes=True),
    Route("put_peer", "PUT", "/v1/peers/{peer_id}", SESSION,
          "Bind a peer to the user, and issue its certificate", body=t.PeerBody, answer=t.PeerAnswer,
          is_idempotent=True),
    Route("announce", "POST", "/v1/peers/{peer_id}/announce", SESSION,
          "Announce a peer's addresses and files", body=t.AnnounceBody, answer=t.AnnounceAnswer,
          body_bytes_max=limits.FACTS_PER_ANNOUNCE_MAX * _FACT_BYTES_MAX, query=p.AnnounceQuery,
          is_idempotent=True),
    Route("check_peer", "POST", "/v1/peers/{peer_id}/check", SESSION,
          "Try to reach the calling peer at its addresses", body=t.PeerCheckBody, answer=t.PeerCheckAnswer),
    Route("relay_peer", "POST", "/v1/peers/{peer_id}/relay", SESSION,
          "Pass connections on to the calling peer, which others cannot reach; answers a line for each",
          is_idempotent=True),
    # events, health and metrics
    Route("watch", "GET", "/v1/watch", SESSION,
          "Stream the changes as they happen", query=p.WatchQuery),
    Route("health", "GET", "/healthz", OPEN,
          "Show that the process runs"),
    Route("ready", "GET", "/readyz", OPEN,
          "Show whether the node can answer requests"),
    Route("metrics", "GET", "/metrics", OPERATOR,
          "Show the metrics for Prometheus"),
    Route("openapi", "GET", "/openapi.json", OPEN,
          "Show this API as an OpenAPI 3.1 document"),
)
# fmt: on

BY_NAME: dict[str, Route] = {route.name: route for route in ROUTES}

# The session of an access key may use only these routes. The key's role decides whether it may publish and revert.
# fmt: off
KEY_ROUTES: frozenset[str] = frozenset({
    "whoami", "list_groups", "show_group", "list_members", "watch",
    "list_files", "show_file", "list_versions", "publish_file", "revert_file",
    "list_copies", "show_risk", "count_last_copies", "list_keepers", "list_removed",
    "show_swarm", "report_peer", "list_quarantine",
    "issue_token", "list_revocations", "note_heard", "list_signing_keys",
    "list_peers", "put_peer", "claim_run", "announce", "check_peer", "relay_peer",
    "put_follower", "show_rollout",
})
# fmt: on
