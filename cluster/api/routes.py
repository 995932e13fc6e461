"""The route table: every route of the HTTP API, with its types and the access that it needs.

The dispatcher, the client, the OpenAPI document and `docs/reference/http.md` are built from this table.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from cluster.api import types as t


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
          "Create a tracker link: an invite for any machine; member nodes may do this, too",
          body=t.TrackerLinkBody, answer=t.TrackerLinkAnswer, writes=True),
    Route("list_tracker_links", "GET", "/v1/cluster/links", OPERATOR,
          "List the open tracker links and invites", answer=t.TrackerLinksAnswer),
    Route("revoke_tracker_link", "DELETE", "/v1/cluster/links/{link_id}", OPERATOR,
          "End a tracker link or an invite, or with `all` every one", answer=t.LinksEndedAnswer, writes=True),
    Route("join_node", "POST", "/v1/cluster/joins", INVITE,
          "Join the cluster with an invite", body=t.JoinBody, answer=t.JoinAnswer),
    Route("transfer_leadership", "POST", "/v1/cluster/leader", OPERATOR,
          "Make another node the leader", body=t.TransferBody, answer=t.Done),
    Route("create_operator", "POST", "/v1/cluster/operators", OPERATOR,
          "Certify and list an operator, or renew a certificate; member nodes may do this, too",
          body=t.OperatorBody, answer=t.OperatorAnswer),
    Route("list_operators", "GET", "/v1/cluster/operators", OPERATOR,
          "List the operators", answer=t.OperatorsAnswer),
    Route("revoke_operator", "DELETE", "/v1/cluster/operators/{key}", OPERATOR,
          "Revoke an operator", answer=t.Done),
    Route("operators_log", "GET", "/v1/cluster/log", OPERATOR,
          "Show the last 10,000 acts of operators", answer=t.OperatorsLogAnswer),
    Route("download_snapshot", "GET", "/v1/cluster/snapshot", OPERATOR,
          "Send the replicated state as a snapshot file"),
    Route("confirm_snapshot", "POST", "/v1/cluster/snapshot", OPERATOR,
          "Note that a snapshot is checked and on the disk", answer=t.Done),
    Route("next_ca", "POST", "/v1/cluster/ca", OPERATOR,
          "Make the next CA, and let this node use it", answer=t.CaKeyAnswer),
    Route("use_ca", "PUT", "/v1/cluster/ca", OPERATOR,
          "Let this node use the next CA", body=t.CaKeyBody, answer=t.Done),
    # users
    Route("show_quotas", "GET", "/v1/cluster/quotas", OPERATOR,
          "Show the quotas", answer=t.QuotasAnswer),
    Route("set_quota", "PUT", "/v1/cluster/quotas", OPERATOR,
          "Set one quota", body=t.QuotaBody, answer=t.Done, writes=True),
    Route("set_policy", "PUT", "/v1/policy", OPERATOR,
          "Set whether registration needs an invitation", body=t.PolicyBody, answer=t.Done),
    Route("create_invitation", "POST", "/v1/invitations", OPERATOR,
          "Create an invitation for a new user", body=t.InvitationBody, answer=t.InvitationAnswer),
    Route("reset_password", "PUT", "/v1/cluster/users/{user}/password", OPERATOR,
          "Set a new password for a user", body=t.ResetBody, answer=t.Done, writes=True),
    Route("list_users", "GET", "/v1/cluster/users", OPERATOR,
          "List the next 1,000 users after the name in the query `after`", answer=t.UsersAnswer),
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
          "Sign in", body=t.SessionBody, answer=t.SessionAnswer),
    Route("logout", "DELETE", "/v1/sessions/current", SESSION,
          "Sign out", answer=t.Done, writes=True),
    Route("whoami", "GET", "/v1/sessions/current", SESSION,
          "Show the user of the session", answer=t.WhoAnswer),
    Route("change_password", "PUT", "/v1/users/me/password", SESSION,
          "Change the password", body=t.PasswordBody, answer=t.Done, writes=True),
    # groups
    Route("list_all_groups", "GET", "/v1/cluster/groups", OPERATOR,
          "List the next 1,000 groups after the name in the query `after`", answer=t.GroupsAnswer),
    Route("assign_group", "PUT", "/v1/cluster/groups/{g}/owner", OPERATOR,
          "Make a member the owner of a group", body=t.OwnerBody, answer=t.Done, writes=True),
    Route("list_groups", "GET", "/v1/groups", SESSION,
          "List all groups, in pages; with `?own=true` the caller's", answer=t.GroupsAnswer),
    Route("create_group", "POST", "/v1/groups", SESSION,
          "Create a group", body=t.GroupBody, answer=t.Done, writes=True),
    Route("show_group", "GET", "/v1/groups/{g}", SESSION,
          "Show a group and its members", answer=t.GroupAnswer, in_group=True),
    Route("delete_group", "DELETE", "/v1/groups/{g}", SESSION,
          "Delete a group", answer=t.Done, writes=True, in_group=True),
    Route("list_members", "GET", "/v1/groups/{g}/members", SESSION,
          "List the members of a group", answer=t.GroupAnswer, in_group=True),
    Route("put_member", "PUT", "/v1/groups/{g}/members/{user}", SESSION,
          "Accept, promote or demote a user, or transfer the group",
          body=t.MemberBody, answer=t.Done, writes=True, in_group=True),
    Route("remove_member", "DELETE", "/v1/groups/{g}/members/{user}", SESSION,
          "Leave a group, or remove another member", answer=t.LinksEndedAnswer, writes=True, in_group=True),
    Route("allow_guest_links", "PUT", "/v1/groups/{g}/guest-links", SESSION,
          "Allow or end guest links to the group's files",
          body=t.GuestLinksBody, answer=t.Done, writes=True, in_group=True),
    Route("allow_fallback", "PUT", "/v1/groups/{g}/fallback", SESSION,
          "Allow or forbid that members go on without trackers",
          body=t.FallbackBody, answer=t.Done, writes=True, in_group=True),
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
    # files
    Route("list_files", "GET", "/v1/groups/{g}/files", SESSION,
          "List the files of a group", answer=t.FilesAnswer, in_group=True),
    Route("show_file", "GET", "/v1/groups/{g}/files/{name}", SESSION,
          "Show a file", answer=t.FileAnswer, in_group=True),
    Route("publish_file", "PUT", "/v1/groups/{g}/files/{name}", SESSION,
          "Share a file, or replace it", body=t.FileBody, answer=t.FileAnswer, writes=True, in_group=True),
    Route("remove_file", "DELETE", "/v1/groups/{g}/files/{name}", SESSION,
          "Remove a file from the group", answer=t.Done, writes=True, in_group=True),
    # peers
    Route("show_swarm", "GET", "/v1/groups/{g}/files/{name}/swarm", SESSION,
          "Show the peers that have pieces of a file", answer=t.SwarmAnswer, in_group=True),
    Route("put_seeder", "PUT", "/v1/groups/{g}/files/{name}/seeders/{peer_id}", SESSION,
          "Announce how many pieces of a file a peer has", body=t.SeederBody, answer=t.Done, in_group=True),
    Route("delete_seeder", "DELETE", "/v1/groups/{g}/files/{name}/seeders/{peer_id}", SESSION,
          "Announce that a peer no longer offers a file", answer=t.Done, in_group=True),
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
          body=t.TokenBody, answer=t.TokenAnswer, in_group=True),
    Route("list_revocations", "GET", "/v1/groups/{g}/revocations", SESSION,
          "List the revocations of the group's tokens", answer=t.RevocationsAnswer, in_group=True),
    Route("list_keys", "GET", "/v1/keys", SESSION,
          "List the public keys that verify sessions and tokens", answer=t.KeysAnswer),
    # peers
    Route("list_peers", "GET", "/v1/peers", SESSION,
          "List the caller's peers", answer=t.OwnPeersAnswer),
    Route("remove_peer", "DELETE", "/v1/peers/{peer_id}", SESSION,
          "Remove one of the caller's peers, and end its session", answer=t.Done, writes=True),
    Route("put_peer", "PUT", "/v1/peers/{peer_id}", SESSION,
          "Bind a peer to the user, and issue its certificate", body=t.PeerBody, answer=t.PeerAnswer),
    Route("announce", "POST", "/v1/peers/{peer_id}/announce", SESSION,
          "Announce a peer's addresses and files", body=t.AnnounceBody, answer=t.AnnounceAnswer),
    Route("check_peer", "POST", "/v1/peers/{peer_id}/check", SESSION,
          "Try to reach the calling peer at its addresses", body=t.PeerCheckBody, answer=t.PeerCheckAnswer),
    Route("relay_peer", "POST", "/v1/peers/{peer_id}/relay", SESSION,
          "Pass connections on to the calling peer, which others cannot reach; answers a line for each"),
    # events, health and metrics
    Route("watch", "GET", "/v1/watch", SESSION,
          "Stream the changes as they happen"),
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
