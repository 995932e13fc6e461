// Hash-based routing, which makes the Back button and reloading work. Example routes:
//
//   #/transfers
//   #/group/crew/people
//   #/group/crew/files/Shoot/day2?IMG   (a folder, with the search text "IMG")
//   #/group/crew/past/2027-01-05T14:00/Shoot/day2   (the same folder as it was; see past.js)
//
// This module also builds the references to shares that the daemon's actions take.

import { useEffect, useState } from "/preact.js";

export const routeTo = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/**
 * Return the route of a folder. `path` is the share's name followed by the folder names inside it. `when` selects an
 * earlier version.
 */
export const folderRoute = (group, path, when) =>
  path.length
    ? routeTo("group", group, ...(when ? ["past", when] : ["files"]), ...path)
    : routeTo("group", group);
export const withSearch = (route, search) => (search ? `${route}?${encodeURIComponent(search)}` : route);

function parseRoute() {
  const [parts, search = ""] = location.hash.slice(2).split("?");
  try {
    return {
      parts: parts.split("/").filter(Boolean).map(decodeURIComponent),
      search: decodeURIComponent(search),
    };
  } catch {
    return { parts: [], search: "" }; // The URL has an invalid percent-escape.
  }
}

/** Return the current route as {parts, search}, and re-render when it changes. */
export function useRoute() {
  const [route, setRoute] = useState(parseRoute);
  useEffect(() => {
    const update = () => setRoute(parseRoute());
    update();
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}

/** Change the search text in the URL without adding a history entry. */
export function setSearch(search) {
  history.replaceState(null, "", withSearch(location.hash.split("?")[0] || "#/", search));
  dispatchEvent(new Event("hashchange"));
}

/** Return GROUP/NAME, which refers to the current version of a share. */
export const shareRef = ({ group, name }) => `${group}/${name}`;

/** Return GROUP/NAME@VERSION[/PATH], which refers to exactly the version in `file`. */
export const versionRef = (file, path = "") => `${shareRef(file)}@${file.version}${path && `/${path}`}`;
