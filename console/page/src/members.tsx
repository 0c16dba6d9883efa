// The table of members, and the page of one member.

import type { ComponentChildren } from "preact";
import { count, duration, plural, size } from "./format";
import { History, type Span } from "./history";
import { trip } from "./links";
import { Notice, Panel, Scroll, Sign, type Tone } from "./parts";
import { Timeline } from "./timeline";
import type { Member, Overview, OwnReport, State, Update } from "./types";

export const TONES: Record<State, Tone> = { voting: "good", "not-voting": "warn", down: "bad", unreachable: "warn", unknown: "calm" };
const STATES: Record<State, string> = { voting: "Votes", "not-voting": "Doesn’t vote", down: "Down", unreachable: "Not reachable from here", unknown: "No answer yet" };
/** As CLOCK_SKEW_S of the members: a delayed message looks like a smaller skew. */
const CLOCK_SKEW_MS = 5000;

function MemberLink({ name }: { name: string }) {
  return <a href={`#/overview?member=${name}`}>{name}</a>;
}

function toneOf(member: Member, seen: Overview): Tone {
  return seen.agreed.convicted.includes(member.name) ? "bad" : TONES[member.state];
}

function stateOf(member: Member, seen: Overview) {
  return seen.agreed.convicted.includes(member.name) ? <a href="#/evidence">Lied</a> : STATES[member.state];
}

/** By the members' agreement, not by the member's own claim. */
function roleOf(member: Member, seen: Overview): string | null {
  if (member.name === seen.agreed.leader) return "leader";
  return member.state === "voting" && seen.agreed.leader ? "follower" : null;
}

function contact(ms: number | null): string {
  if (ms === null) return "never";
  return ms < 2000 ? "now" : `${duration(ms)} ago`;
}

const entries = (number: number) => plural(number, "entry", "entries");
const uptime = (report: OwnReport | null, nowMs: number) => duration(nowMs - Date.parse(report?.startedAt ?? ""));

export function Members({ seen, nowMs }: { seen: Overview; nowMs: number }) {
  return (
    <Panel title="Members" class="members" aside={<span>{seen.trust} trust, quorum {seen.quorum} of {seen.members.length}, tolerates {seen.tolerates}</span>}>
      <Scroll label="Members">
        <table>
          <thead>
            <tr>
              <th scope="col">Member</th>
              <th scope="col">State</th>
              <th scope="col" class="number">Behind</th>
              <th scope="col" class="number wide">Disk used</th>
              <th scope="col" class="number wide">Disk free</th>
              <th scope="col" class="number">Last contact</th>
              <th scope="col" class="number wide">Running for</th>
            </tr>
          </thead>
          <tbody>
            {seen.members.map((member) => {
              const { report } = member;
              const role = roleOf(member, seen);
              return (
                <tr key={member.name} class={member.state}>
                  <th scope="row">
                    <MemberLink name={member.name} />
                    <small>{role === "leader" ? <b>leader</b> : role}</small>
                  </th>
                  <td>
                    <span class="state">
                      <Sign tone={toneOf(member, seen)} />
                      {stateOf(member, seen)}
                    </span>
                    <small>{member.reason}</small>
                  </td>
                  <td class="number">{report?.lag ? entries(report.lag) : count(report?.lag)}</td>
                  <td class="number wide">{size(report?.disk?.usedBytes)}</td>
                  <td class="number wide">{size(report?.disk?.freeBytes)}</td>
                  <td class="number">{contact(member.lastContactMs)}</td>
                  <td class="number wide">{uptime(report, nowMs)}</td>
                </tr>
              );
            })}
          </tbody>
        </table>
      </Scroll>
    </Panel>
  );
}

export function MemberPage({ name, update, span }: { name: string; update: Update; span: Span }) {
  const seen = update.overview;
  const member = seen.members.find((one) => one.name === name);
  const timeline = <Timeline events={update.events.filter((event) => event.members.includes(name))} nowMs={update.atMs} />;
  const back = (
    <p>
      <a href="#/overview">← All members</a>
    </p>
  );
  if (!member) {
    return (
      <>
        {back}
        <h1>{name}</h1>
        <Notice tone="info">The cluster has no member of this name now.</Notice>
        {timeline}
      </>
    );
  }
  const tone = toneOf(member, seen);
  const [node, zone] = update.places[name] ?? [];
  const role = roleOf(member, seen);
  const facts = {
    Version: member.report?.version,
    "Running for": member.report && uptime(member.report, update.atMs),
    "Last contact": contact(member.lastContactMs),
    Address: member.address,
    Node: node,
    Zone: zone,
  };
  return (
    <>
      {back}
      <section class={`health ${tone}`} aria-label="Health">
        <div class="verdict" role="status">
          <Sign tone={tone} />
          <div>
            <h1>{name}</h1>
            <p>
              {stateOf(member, seen)}
              {role && `, ${role}`}
              {member.reason && `: ${member.reason}`}
            </p>
          </div>
        </div>
        <dl class="facts">
          {Object.entries(facts).map(([title, value]) => value && <Field key={title} title={title} grouped>{value}</Field>)}
        </dl>
      </section>
      <History update={update} span={span} />
      <div class="halves">
        {member.report && <Report report={member.report} />}
        {seen.members.length > 1 && <Peers seen={seen} at={seen.members.indexOf(member)} />}
      </div>
      {timeline}
    </>
  );
}

function Field({ title, grouped, children }: { title: string; grouped?: boolean; children: ComponentChildren }) {
  const pair = (
    <>
      <dt>{title}</dt>
      <dd>{children}</dd>
    </>
  );
  return grouped ? <div>{pair}</div> : pair;
}

function skew(ms: number | null): string {
  if (ms === null) return "too few clocks agree to tell";
  return Math.abs(ms) < CLOCK_SKEW_MS ? "agrees with the others" : `${duration(Math.abs(ms))} ${ms > 0 ? "ahead of" : "behind"} the others`;
}

function Report({ report }: { report: OwnReport }) {
  const changes = Object.entries(report.leaderChanges);
  const own = <span>by its own report</span>;
  return (
    <>
      <Panel title="Log" aside={own}>
        <dl class="fields">
          <Field title="Position">epoch {count(report.epoch)}, term {count(report.term)}</Field>
          <Field title="Applied">up to entry {count(report.appliedIndex)}</Field>
          <Field title="Behind">{entries(report.lag)}</Field>
          <Field title="Revision">{count(report.revision)}</Field>
          <Field title="Checkpoint">entry {count(report.stableCheckpoint)}</Field>
          <Field title="Waiting">{plural(report.pendingRequests, "request")}</Field>
          <Field title="Leader changes">
            {count(changes.reduce((sum, [, times]) => sum + times, 0))} since it started
            <small>{changes.map(([reason, times]) => `${reason}: ${count(times)}`).join(", ")}</small>
          </Field>
        </dl>
      </Panel>
      <Panel title="Disk and clock" aside={own}>
        <dl class="fields">
          <Field title="All files">{size(report.disk?.usedBytes)}</Field>
          <Field title="State file">{size(report.disk?.stateBytes)}</Field>
          <Field title="Log files">{size(report.logBytes)}</Field>
          <Field title="Free">
            <span class="state">
              {size(report.disk?.freeBytes)}
              {report.disk?.isLow && <><Sign tone="warn" /> low</>}
            </span>
          </Field>
          <Field title="Clock">{skew(report.clockSkewMs)}</Field>
        </dl>
      </Panel>
    </>
  );
}

function Peers({ seen, at }: { seen: Overview; at: number }) {
  return (
    <Panel title="Links">
      <table>
        <thead>
          <tr>
            <th scope="col">To</th>
            <th scope="col" class="number">Round trip</th>
            <th scope="col" class="number">Loss</th>
          </tr>
        </thead>
        <tbody>
          {seen.links.filter((link) => link.a === at || link.b === at).map((link) => {
            const { name } = seen.members[link.a + link.b - at]!;
            return (
              <tr key={name}>
                <th scope="row">
                  <MemberLink name={name} />
                </th>
                <td class="number">{trip(link)}</td>
                <td class="number">{link.up && link.loss !== null ? `${(100 * link.loss).toFixed(1)}%` : "–"}</td>
              </tr>
            );
          })}
        </tbody>
      </table>
    </Panel>
  );
}
