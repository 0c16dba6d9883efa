// Three-way merge of texts: applies the local edits to the server's newer version.

import { diffChars } from "diff";

export interface Splice {
  at: number;
  remove: number;
  insert: string;
}

/** The one change that turns `from` into `to`. Never splits a surrogate pair. */
export function spliceOf(from: string, to: string): Splice {
  let start = 0;
  const shorter = Math.min(from.length, to.length);
  while (start < shorter && from[start] === to[start]) start++;
  if (start > 0 && isHigh(from, start - 1)) start--;
  let end = 0;
  while (end < shorter - start && from[from.length - 1 - end] === to[to.length - 1 - end]) end++;
  if (end > 0 && isHigh(from, from.length - end - 1)) end--;
  return { at: start, remove: from.length - end - start, insert: to.slice(start, to.length - end) };
}

function isHigh(text: string, at: number): boolean {
  return /[\ud800-\udbff]/.test(text[at] ?? "");
}

/** The same with positions that count whole characters, as the members do. */
export function inCharacters(text: string, splice: Splice): Splice {
  const length = (part: string) => Array.from(part).length;
  return {
    at: length(text.slice(0, splice.at)),
    remove: length(text.slice(splice.at, splice.at + splice.remove)),
    insert: splice.insert,
  };
}

/** Finds for each position in `from` its place in `to`. */
export function follow(from: string, to: string): (position: number) => number {
  const parts = diffChars(from, to);
  return (position) => {
    let before = 0;
    let after = 0;
    for (const part of parts) {
      const length = part.value.length;
      if (part.added) {
        after += length;
      } else if (part.removed) {
        if (position < before + length) return after;
        before += length;
      } else {
        if (position <= before + length) return after + position - before;
        before += length;
        after += length;
      }
    }
    return after;
  };
}

/** `theirs`, with what changed between `base` and `mine`. */
export function merge(base: string, theirs: string, mine: string): string {
  if (mine === base || mine === theirs) return theirs;
  if (theirs === base) return mine;
  const change = spliceOf(base, mine);
  const place = follow(base, theirs);
  const start = place(change.at);
  const end = Math.max(start, place(change.at + change.remove));
  return theirs.slice(0, start) + change.insert + theirs.slice(end);
}
