// One text that several people type into.
//
// One change is on its way at a time. What is typed meanwhile stays here, is carried over to the
// version that comes back, and is sent next.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { Problem } from "./api";
import { follow, inCharacters, merge, type Splice, spliceOf } from "./merge";

const PAUSE_MS = 120;
const RETRY_MS = 2000;

export type Send = (version: number, splice: Splice & { id: string }) => Promise<number>;

interface Version {
  version: number;
  text: string;
}

export function useSharedText(latest: Version, send: Send) {
  const [text, setText] = useState(latest.text);
  const [problem, setProblem] = useState<string | null>(null);
  const area = useRef<HTMLTextAreaElement>(null);
  const caret = useRef<[number, number] | null>(null);
  const state = useRef({
    base: latest,
    newest: latest,
    mine: latest.text,
    sent: null as string | null,
    done: 0,
    timer: 0,
  }).current;

  const show = (merged: string) => {
    if (merged === state.mine) return;
    if (area.current && document.activeElement === area.current) {
      const place = follow(state.mine, merged);
      caret.current = [place(area.current.selectionStart), place(area.current.selectionEnd)];
    }
    state.mine = merged;
    setText(merged);
  };
  const take = () => {
    if (state.sent !== null && (state.done === 0 || state.newest.version < state.done)) return;
    const merged = merge(state.sent ?? state.base.text, state.newest.text, state.mine);
    state.base = state.newest;
    state.sent = null;
    state.done = 0;
    show(merged);
    plan(PAUSE_MS);
  };
  const plan = (pauseMs: number) => {
    window.clearTimeout(state.timer);
    if (state.sent === null && state.mine !== state.base.text) state.timer = window.setTimeout(push, pauseMs);
  };
  // Only a refusal shows that a change was not applied. After any other error, the same change is
  // repeated, and the server knows it by its id.
  const deliver = async (version: number, splice: Splice) => {
    const id = crypto.getRandomValues(new Uint32Array(3)).join("-");
    for (;;) {
      try {
        return await send(version, { ...splice, id });
      } catch (error) {
        if (error instanceof Problem && error.status >= 400 && error.status < 500) throw error;
        setProblem((error as Error).message);
        await new Promise((resume) => window.setTimeout(resume, RETRY_MS));
      }
    }
  };
  const push = async () => {
    const { base, mine } = state;
    state.sent = mine;
    try {
      state.done = await deliver(base.version, inCharacters(base.text, spliceOf(base.text, mine)));
      setProblem(null);
      take();
    } catch (error) {
      setProblem((error as Error).message);
      state.sent = null;
      take();
      plan(RETRY_MS);
    }
  };

  useEffect(() => {
    state.newest = latest;
    take();
  }, [latest.version]);
  useLayoutEffect(() => {
    if (caret.current && area.current) area.current.setSelectionRange(...caret.current);
    caret.current = null;
  }, [text]);
  useEffect(() => () => window.clearTimeout(state.timer), []);

  const type = (typed: string) => {
    state.mine = typed;
    setText(typed);
    plan(PAUSE_MS);
  };
  return { area, text, type, problem, saved: text === latest.text };
}
