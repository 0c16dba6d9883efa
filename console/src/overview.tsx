// The first page: the cluster's health, members, protocol and timeline.

import { useState } from "preact/hooks";
import { Chart, LinkTable, Links, smooth } from "./charts";
import { type Banner, banners, health } from "./conditions";
import { clock, count, duration, milliseconds, plural, size } from "./format";
import { Command, Panel, Prose, Scroll, Sign, type Tone } from "./parts";
import type { ClusterEvent, Member, Update, Overview as Seen } from "./types";

const EVENTS_SHORT = 8;

export function Overview({ update }: { update: Update }) {
  const seen = update.overview;
  return (
    <>
      <Health update={update} />
      <Banners items={banners(update.conditions)} />
      <div class="columns">
        <div>
          <Members seen={seen} nowMs={update.atMs} />
          <Timeline events={update.events} />
        </div>
        <div>
          <Throughput update={update} />
          <Network seen={seen} />
        </div>
      </div>
    </>
  );
}

function Health({ update }: { update: Update }) {
  const { agreed, protocol } = update.overview;
  const state = health(update.overview);
  const name = protocol === "raft" ? "Raft" : "PBFT";
  const reason = update.modeReason.replace(/^\w+: /, "");
  return (
    <section class={`health ${state.tone}`} aria-label="Health">
      <div class="verdict" role="status">
        <Sign tone={state.tone} />
        <div>
          <h1>{state.title}</h1>
          <p>{state.message}</p>
        </div>
      </div>
      <dl class="facts">
        <div>
          <dt>Protocol</dt>
          <dd>{name}</dd>
          <dd class="why">
            {agreed.mode ? `${agreed.mode} mode` : "mode unknown"}
            {reason && `: ${reason}`}
          </dd>
        </div>
        <div>
          <dt>{protocol === "raft" ? "Leader" : "Primary"}</dt>
          <dd>{agreed.leader ?? "being chosen"}</dd>
          <dd class="why">
            epoch {agreed.epoch ?? "–"}, {protocol === "raft" ? "term" : "view"} {agreed.view ?? "–"}
          </dd>
        </div>
        <div>
          <dt>Revision</dt>
          <dd class="number">{count(agreed.revision)}</dd>
          <dd class="why">log entry {count(agreed.finalIndex)}</dd>
        </div>
        {agreed.store && (
          <div>
            <dt>Data</dt>
            <dd class="number">{size(agreed.store.dataBytes)}</dd>
            <dd class="why">
              {Math.round((100 * agreed.store.dataBytes) / agreed.store.quotaBytes)}% of the quota of {size(agreed.store.quotaBytes)}
            </dd>
          </div>
        )}
      </dl>
    </section>
  );
}

function Banners({ items }: { items: Banner[] }) {
  if (items.length === 0) return null;
  return (
    <ul class="banners" aria-label="Conditions">
      {items.map((one) => (
        <li key={one.title} class={one.tone}>
          <Sign tone={one.tone} />
          <div>
            <strong>{one.title}</strong>
            <p>
              <Prose text={one.message} />
            </p>
          </div>
          <p class="next">
            {one.next} {one.command && <Command text={one.command} />}
          </p>
        </li>
      ))}
    </ul>
  );
}

const TONES: Record<Member["state"], Tone> = { voting: "good", "not-voting": "warn", down: "bad" };
const STATES: Record<Member["state"], string> = { voting: "Votes", "not-voting": "Doesn’t vote", down: "Down" };

function Members({ seen, nowMs }: { seen: Seen; nowMs: number }) {
  const leads = seen.protocol === "raft" ? "leader" : "primary";
  const liars = new Set(seen.agreed.convicted.map((one) => one.member));
  return (
    <Panel title="Members" class="members" aside={<span>{plural(seen.members.length, "member")}, {seen.faults} may fail</span>}>
      <Scroll label="Members">
        <table>
          <thead>
            <tr>
              <th scope="col">Member</th>
              <th scope="col">State</th>
              <th scope="col" class="number">Behind</th>
              <th scope="col" class="number wide">Log</th>
              <th scope="col" class="number wide">Disk free</th>
              <th scope="col" class="number">Last contact</th>
              <th scope="col" class="number wide">Running for</th>
            </tr>
          </thead>
          <tbody>
            {seen.members.map((member) => (
              <tr key={member.name} class={member.state}>
                <th scope="row">
                  {member.name}
                  {member.role && <small>{member.name === seen.agreed.leader ? <b>{leads}</b> : member.role}</small>}
                </th>
                <td>
                  <span class="state">
                    <Sign tone={liars.has(member.name) ? "bad" : TONES[member.state]} />
                    {liars.has(member.name) ? <a href="#/evidence">Lied</a> : STATES[member.state]}
                  </span>
                  {member.state !== "voting" && member.reason && <small>{member.reason}</small>}
                  {member.state === "voting" && member.suspicion && !liars.has(member.name) && <small>others say: {member.suspicion}</small>}
                </td>
                <td class="number">{member.lag === null ? "–" : member.lag === 0 ? "0" : plural(member.lag, "entry", "entries")}</td>
                <td class="number wide">{size(member.logBytes)}</td>
                <td class="number wide">{size(member.diskFreeBytes)}</td>
                <td class="number">{contact(member.lastContactMs)}</td>
                <td class="number wide">{member.startedAt ? duration(nowMs - Date.parse(member.startedAt)) : "–"}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </Scroll>
    </Panel>
  );
}

function contact(ms: number | null): string {
  if (ms === null) return "never";
  return ms < 2000 ? "now" : `${duration(ms)} ago`;
}

function Network({ seen }: { seen: Seen }) {
  return (
    <Panel title="Links" class="network" aside={<span>round trips</span>}>
      {seen.members.length <= 5 ? (
        <Links seen={seen} />
      ) : (
        <Scroll label="Round trips">
          <LinkTable seen={seen} />
        </Scroll>
      )}
      {seen.members.length <= 5 && (
        <details>
          <summary>Show as a table</summary>
          <Scroll label="Round trips">
            <LinkTable seen={seen} />
          </Scroll>
        </details>
      )}
    </Panel>
  );
}

function Throughput({ update }: { update: Update }) {
  const writes = smooth(update.samples.map((sample) => sample.writesPerS), 4);
  const latency = update.samples.map((sample) => sample.commitMs);
  const times = update.samples.map((sample) => sample.atMs - update.atMs);
  const last = latency.findLast((value) => value !== null) ?? null;
  return (
    <Panel title="Load" class="load" aside={<span>last two minutes</span>}>
      <div class="charts">
        <figure>
          <figcaption>
            <b>{count(Math.round(writes.at(-1) ?? 0))}</b> writes/s
          </figcaption>
          <Chart label="Writes per second" values={writes} times={times} unit="/s" />
        </figure>
        <figure>
          <figcaption>
            <b>{milliseconds(last)}</b> to commit <span class="why">median</span>
          </figcaption>
          <Chart label="Commit latency" values={latency} times={times} unit=" ms" />
        </figure>
      </div>
    </Panel>
  );
}

const EVENT_NAMES: Record<ClusterEvent["kind"], string> = {
  epoch: "Epoch",
  view: "Leader",
  mode: "Mode",
  member: "Member",
  evidence: "Evidence",
};

/** Newest first. Consecutive leader changes become one event, so that they don't hide the others. */
function grouped(events: ClusterEvent[]): ClusterEvent[] {
  const merged: ClusterEvent[] = [];
  let leaders = 0;
  for (const [at, event] of events.entries()) {
    leaders = event.kind === "view" ? leaders + 1 : 0;
    if (event.kind === "view" && events[at + 1]?.kind === "view") continue;
    merged.unshift(leaders > 1 ? { ...event, text: `${event.text}, after ${leaders} changes` } : event);
  }
  return merged;
}

function Timeline({ events }: { events: ClusterEvent[] }) {
  const [all, setAll] = useState(false);
  const newest = grouped(events);
  const shown = all ? newest : newest.slice(0, EVENTS_SHORT);
  return (
    <Panel title="Timeline" class="timeline" aside={<span>newest first</span>}>
      <ol>
        {shown.map((event, at) => (
          <li key={newest.length - at} class={event.kind}>
            <time dateTime={event.atMs === null ? undefined : new Date(event.atMs).toISOString()}>
              {event.atMs === null ? "earlier" : clock(event.atMs)}
            </time>
            <span class="kind">{EVENT_NAMES[event.kind]}</span>
            <span>{event.text}</span>
          </li>
        ))}
      </ol>
      {newest.length > EVENTS_SHORT && (
        <button type="button" class="quiet" onClick={() => setAll(!all)}>
          {all ? "Show fewer" : `Show all ${newest.length}`}
        </button>
      )}
    </Panel>
  );
}
