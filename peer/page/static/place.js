// The address says what the page shows, so that Back works: #/transfers, #/group/crew/people, #/group/crew/files/Shoot/day2?IMG

import { useEffect, useState } from "/preact.js";

export const address = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;
/** `path` is a list of names: a shared folder, and folders in it. */
export const folderAddress = (group, path) => (path.length ? address("group", group, "files", ...path) : address("group", group));
export const withSearch = (to, search) => (search ? `${to}?${encodeURIComponent(search)}` : to);

function read() {
  const [parts, search = ""] = location.hash.slice(2).split("?");
  try {
    return { parts: parts.split("/").filter(Boolean).map(decodeURIComponent), search: decodeURIComponent(search) };
  } catch {
    return { parts: [], search: "" }; // a mistyped address
  }
}

/** Returns {parts, search}. */
export function usePlace() {
  const [place, setPlace] = useState(read);
  useEffect(() => {
    const change = () => setPlace(read());
    change();
    addEventListener("hashchange", change);
    return () => removeEventListener("hashchange", change);
  }, []);
  return place;
}

/** Change the search, without a step for Back. */
export function setSearch(search) {
  history.replaceState(null, "", withSearch(location.hash.split("?")[0] || "#/", search));
  dispatchEvent(new Event("hashchange"));
}

/** GROUP/NAME, which means the current version of a file. */
export const sharedOf = ({ group, name }) => `${group}/${name}`;
/** GROUP/NAME@N/PATH, which stays at the version of `file`. */
export const pinned = (file, path = "") =>
  `${sharedOf(file)}@${file.version}${path && `/${path}`}`;
