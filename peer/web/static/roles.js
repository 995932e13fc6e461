// Role checks that decide which controls are displayed. The daemon and the trackers enforce the permissions.

export const isAccessKey = (user) => /^key:.+:[0-9]+$/.test(user);

/** The name to display. That of an access key, `key:NAME:REVISION`, is shown without its revision. */
export const formatUser = (user) => (isAccessKey(user) ? user.replace(/:[0-9]+$/, "") : user);

/** Whether the `role` of a group document or of a member is owner or admin. */
export const isAdmin = (group) => group.role === "owner" || group.role === "admin";

/** Whether the logged-in user is a person with write access to the group. */
export const canWrite = (group) => Boolean(group.role) && group.role !== "reader" && !group.is_key;
