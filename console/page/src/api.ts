// Calls to the server, and hooks that keep their answers.

import { useCallback, useLayoutEffect, useRef, useState } from "preact/hooks";

const RETRY_MS = 1500;

/** On Kubernetes: the chosen cluster, as namespace/name. */
export const CLUSTER = new URLSearchParams(window.location.search).get("cluster");

function address(path: string): string {
  return CLUSTER ? `api/${path}${path.includes("?") ? "&" : "?"}cluster=${encodeURIComponent(CLUSTER)}` : `api/${path}`;
}

export class Problem extends Error {
  constructor(readonly status: number, message: string) {
    super(message);
  }
}

/** GET, or POST when there is a body. Throws Problem with a message for the user. */
export async function call<T>(path: string, body?: unknown): Promise<T> {
  const init: RequestInit =
    body === undefined
      ? {}
      : {
          method: "POST",
          headers: { "Content-Type": "application/json", "DWCP-Console": "1" },
          body: JSON.stringify(body),
        };
  let response: Response;
  try {
    response = await fetch(address(path), init);
  } catch {
    throw new Problem(0, "The server doesn’t answer.");
  }
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) {
    if (response.status === 401) window.dispatchEvent(new Event("signed-out"));
    throw new Problem(response.status, sentence(answer.error ?? response.statusText));
  }
  return answer as T;
}

function sentence(text: string): string {
  const full = text.charAt(0).toUpperCase() + text.slice(1);
  return /[.!?]$/.test(full) ? full : `${full}.`;
}

export interface Loaded<T> {
  value: T | null;
  problem: string | null;
  /** Whether the first answer for this path is still missing. */
  busy: boolean;
  reload: () => void;
}

/** The answer to a GET; asked again when the path changes, or on `reload`. */
export function useLoaded<T>(path: string | null): Loaded<T> {
  const [state, setState] = useState<{ path: string | null; value: T | null; problem: string | null }>({
    path: null,
    value: null,
    problem: null,
  });
  const load = useRef(() => {});
  useLayoutEffect(() => {
    let current = true;
    let asking = false;
    let again = false;
    // One request at a time: if a reload replaced the running one, a slow answer would never be shown.
    const ask = async () => {
      again = asking;
      if (asking || path === null || !current) return;
      asking = true;
      const answer = await call<T>(path).then(
        (value) => ({ value, problem: null }),
        (error) => ({ value: null, problem: error.message }),
      );
      asking = false;
      if (current) setState({ path, ...answer });
      if (again) void ask();
    };
    load.current = ask;
    void ask();
    return () => {
      current = false;
    };
  }, [path]);
  const reload = useCallback(() => load.current(), []);
  const fits = state.path === path;
  return { value: fits ? state.value : null, problem: fits ? state.problem : null, busy: !fits, reload };
}

/** Like `useLoaded`, but keeps the previous answer until the next one arrives. */
export function useLatest<T>(path: string): Loaded<T> {
  const loaded = useLoaded<T>(path);
  const kept = useRef<T | null>(null);
  if (loaded.value !== null) kept.current = loaded.value;
  return { ...loaded, value: loaded.problem === null ? kept.current : null };
}

/** Why the server refuses a stream, which EventSource doesn't tell. Null if it doesn't refuse. */
async function refusal(path: string): Promise<string | null> {
  try {
    const response = await fetch(address(path));
    if (response.status === 401) window.dispatchEvent(new Event("signed-out"));
    if (!response.ok) return sentence((await response.json()).error);
    await response.body?.cancel();
  } catch {
    // The stream tries again.
  }
  return null;
}

/**
 * Follow server-sent events. Returns whether the stream is open, and why it was ended or refused.
 *
 * Browsers open only six connections to a server, for all tabs together. So hidden tabs close theirs.
 */
export function useStream<T>(path: string | null, take: (item: T) => void) {
  const [open, setOpen] = useState(false);
  const [problem, setProblem] = useState<string | null>(null);
  const latest = useRef(take);
  latest.current = take;
  useLayoutEffect(() => {
    if (path === null) return;
    let source: EventSource | undefined;
    let timer = 0;
    let current = true;
    const connect = () => {
      if (document.hidden) return;
      source = new EventSource(address(path));
      source.onopen = () => (setOpen(true), setProblem(null));
      source.onmessage = (event) => latest.current(JSON.parse(event.data));
      source.addEventListener("problem", (event) => {
        setProblem(sentence(JSON.parse((event as MessageEvent).data).error));
        stop();
      });
      source.onerror = () => {
        if (source?.readyState === EventSource.CLOSED) void refusal(path).then((reason) => current && reason && setProblem(reason));
        stop();
        timer = window.setTimeout(connect, RETRY_MS);
      };
    };
    const stop = () => {
      window.clearTimeout(timer);
      source?.close();
      setOpen(false);
    };
    const turn = () => {
      stop();
      connect();
    };
    setProblem(null);
    connect();
    document.addEventListener("visibilitychange", turn);
    return () => {
      current = false;
      document.removeEventListener("visibilitychange", turn);
      stop();
    };
  }, [path]);
  return { open, problem };
}
