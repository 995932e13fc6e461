// Role checks that decide which controls are displayed. The daemon and the trackers enforce the permissions.

export const isAccessKey = (user) => /^key:.+:[0-9]+$/.test(user);

/** Whether the `role` of a group document or of a member is owner or admin. */
export const isAdmin = (group) => group.role === "owner" || group.role === "admin";

/** Whether the logged-in user is a person with write access to the group. */
export const canWrite = (group) => Boolean(group.role) && group.role !== "reader" && !group.is_key;
