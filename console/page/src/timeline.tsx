// What has happened to a cluster, or to one member.

import { useState } from "preact/hooks";
import { clock, day } from "./format";
import { Panel } from "./parts";
import type { ClusterEvent } from "./types";

const EVENTS_SHORT = 8;
const KINDS: Record<ClusterEvent["kind"], string> = { epoch: "Epoch", leader: "Leader", mode: "Mode", member: "Member", evidence: "Evidence" };

export function Timeline({ events, nowMs }: { events: ClusterEvent[]; nowMs: number }) {
  const [all, setAll] = useState(false);
  const newest = [...events].reverse();
  // Of consecutive leaders, the short list has only the last, so that they don't hide other events.
  const shown = all ? newest : newest.filter((event, at) => event.kind !== "leader" || newest[at - 1]?.kind !== "leader").slice(0, EVENTS_SHORT);
  return (
    <Panel title="Timeline" class="timeline" aside={<span>newest first</span>}>
      {events.length === 0 && <p class="empty">No events since this console began.</p>}
      <ol>
        {shown.map(({ atMs, kind, text }, at) => (
          <li key={newest.length - at} class={kind}>
            {atMs === null ? (
              <span class="kind">earlier</span>
            ) : (
              <time dateTime={new Date(atMs).toISOString()}>
                {clock(atMs)}
                {day(atMs) !== day(nowMs) && <small>{day(atMs).slice(0, -5)}</small>}
              </time>
            )}
            <span class="kind wide">{KINDS[kind]}</span>
            <span>{text}</span>
          </li>
        ))}
      </ol>
      {(all || shown.length < newest.length) && (
        <button type="button" class="quiet" onClick={() => setAll(!all)}>
          {all ? "Show fewer" : `Show all ${newest.length}`}
        </button>
      )}
    </Panel>
  );
}
