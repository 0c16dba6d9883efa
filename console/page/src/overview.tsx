// The first page: the cluster's health, history, members and timeline. With ?member=NAME, one member.

import { useEffect, useRef, useState } from "preact/hooks";
import { CLUSTER, useStream } from "./api";
import { type Banner, banners, health } from "./conditions";
import { count, duration, milliseconds } from "./format";
import { History } from "./history";
import { LinkTable, Links } from "./links";
import { Maintenance, useMaintenance } from "./maintenance";
import { MemberPage, Members } from "./members";
import { Command, Notice, Panel, Prose, Scroll, Sign } from "./parts";
import type { Route } from "./route";
import { Sites } from "./sites";
import { Timeline } from "./timeline";
import type { Update, Overview as Seen } from "./types";

const STALE_MS = 3000;

export function Overview({ route }: { route: Route }) {
  const member = route.query.get("member") ?? "";
  const [seconds, choose] = useState(3600);
  const [last, setLast] = useState<{ update: Update; member: string; heardMs: number } | null>(null);
  const path = `overview?span=${seconds}&member=${encodeURIComponent(member)}`;
  const { problem } = useStream<Update>(path, (update) => setLast({ update, member, heardMs: Date.now() }));
  const maintenance = useMaintenance();
  const shown = useRef(member);
  useEffect(() => {
    if (shown.current !== member) document.getElementById("main")?.focus();
    shown.current = member;
  }, [member]);
  if (problem) return <Notice>{problem}</Notice>;
  if (last?.member !== member) return <p class="empty" aria-busy="true">Asking the members…</p>;
  const { update } = last;
  const span = { seconds, choose };
  return (
    <>
      <Stale heardMs={last.heardMs} />
      {member ? (
        <MemberPage name={member} update={update} span={span} />
      ) : (
        <>
          <Health update={update} />
          <Banners items={banners(update.conditions, CLUSTER)} />
          {update.policy && <Sites sites={update.sites ?? []} policy={update.policy} seen={update.overview} />}
          <Maintenance update={update} loaded={maintenance} />
          <History update={update} span={span} />
          <div class="columns">
            <div>
              <Members seen={update.overview} nowMs={update.atMs} />
              <Timeline events={update.events} nowMs={update.atMs} />
            </div>
            {update.overview.members.length > 1 && <Network seen={update.overview} />}
          </div>
        </>
      )}
    </>
  );
}

/** Warns when the figures are old, also if the server hangs and keeps the connection open. */
function Stale({ heardMs }: { heardMs: number }) {
  const [now, setNow] = useState(0);
  useEffect(() => {
    const timer = window.setInterval(() => document.hidden || setNow(Date.now()), 1000);
    return () => window.clearInterval(timer);
  }, []);
  if (now - heardMs < STALE_MS) return null;
  return <Notice tone="warn">The server doesn’t answer. What you see is {duration(now - heardMs)} old.</Notice>;
}

function Health({ update }: { update: Update }) {
  const { agreed, protocol } = update.overview;
  const state = health(update.overview, update.conditions);
  const reason = update.modeReason || (agreed.rttUs && `${milliseconds(agreed.rttUs / 1000)} to a quorum`);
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
          <dd>{protocol === "raft" ? "Raft" : "PBFT"}</dd>
          <dd class="why">
            {agreed.mode ? `${agreed.mode} mode` : "mode unknown"}
            {reason && `: ${reason}`}
          </dd>
        </div>
        <div>
          <dt>Leader</dt>
          <dd>{agreed.leader ?? (agreed.epoch === null ? "unknown" : "none")}</dd>
          <dd class="why">
            epoch {count(agreed.epoch)}, term {count(agreed.term)}
          </dd>
        </div>
        <div>
          <dt>Revision</dt>
          <dd class="number">{count(agreed.revision)}</dd>
          <dd class="why">log entry {count(agreed.finalIndex)}</dd>
        </div>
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

function Network({ seen }: { seen: Seen }) {
  return (
    <Panel title="Links" class="network" aside={<span>round trips</span>}>
      {seen.members.length <= 5 ? (
        <Links seen={seen} />
      ) : (
        <Scroll label="Round trips">
          <LinkTable seen={seen} of="members" />
        </Scroll>
      )}
      {seen.members.length <= 5 && (
        <details>
          <summary>Show as a table</summary>
          <Scroll label="Round trips">
            <LinkTable seen={seen} of="members" />
          </Scroll>
        </details>
      )}
    </Panel>
  );
}
