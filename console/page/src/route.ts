// Pages are named after the hash: #/data?prefix=web/

import { useLayoutEffect, useState } from "preact/hooks";

export interface Route {
  page: string;
  query: URLSearchParams;
}

function current(): Route {
  const [page = "", query = ""] = window.location.hash.replace(/^#\/?/, "").split("?");
  return { page: page || "overview", query: new URLSearchParams(query) };
}

export function useRoute(): Route {
  const [route, setRoute] = useState(current);
  useLayoutEffect(() => {
    const follow = () => setRoute(current());
    window.addEventListener("hashchange", follow);
    return () => window.removeEventListener("hashchange", follow);
  }, []);
  return route;
}

type Query = Record<string, string | null | undefined>;

/** The address of a page, for a link. */
export function link(page: string, query: Query = {}): string {
  const kept = new URLSearchParams(Object.entries(query).flatMap(([name, value]) => (value == null || (value === "" && name !== "key") ? [] : [[name, value]])));
  const text = kept.toString();
  return `#/${page}${text && `?${text}`}`;
}

/** Open a page. Typing in a filter replaces the address, so that Back leaves the page. */
export function go(page: string, query: Query = {}): void {
  window.history.replaceState(null, "", link(page, query));
  window.dispatchEvent(new HashChangeEvent("hashchange"));
}
