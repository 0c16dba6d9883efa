// The drawing of members or sites, and their links.

import type { Link, Member } from "./types";
import { milliseconds } from "./format";

const SIZE = 320;
const RADIUS = 108;

/** An overview, or the same with sites in the place of members. */
export interface Graph {
  members: Pick<Member, "name" | "state">[];
  links: Link[];
  agreed: { leader: string | null };
}

/** Members on a circle, with the round trip on each link. */
export function Links({ seen }: { seen: Graph }) {
  const total = seen.members.length;
  const place = (at: number) => {
    const angle = (at / total) * 2 * Math.PI - Math.PI / 2;
    return { x: SIZE / 2 + RADIUS * Math.cos(angle), y: SIZE / 2 + RADIUS * Math.sin(angle) };
  };
  const slowest = Math.max(...seen.links.map((link) => link.rttUs ?? 0), 1);
  return (
    <svg class="links" viewBox={`0 0 ${SIZE} ${SIZE}`} role="img" aria-label={summary(seen)}>
      {seen.links.map((link) => (
        <Line key={`${link.a}-${link.b}`} link={link} from={place(link.a)} to={place(link.b)} slowest={slowest} label={total <= 5} />
      ))}
      {seen.members.map((member, at) => (
        <Node key={member.name} member={member} at={place(at)} leads={member.name === seen.agreed.leader} />
      ))}
    </svg>
  );
}

interface Point {
  x: number;
  y: number;
}

function Line(props: { link: Link; from: Point; to: Point; slowest: number; label: boolean }) {
  const { link, from, to } = props;
  // off the middle, so that labels of crossing links don't cover each other
  const share = (link.a + link.b) % 2 === 0 ? 0.34 : 0.5;
  const at = { x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share };
  const slow = (link.rttUs ?? 0) > props.slowest / 2 && props.slowest > 10_000;
  return (
    <g class={`link ${link.up ? (slow ? "slow" : "up") : "down"}`}>
      <line x1={from.x} y1={from.y} x2={to.x} y2={to.y} />
      {props.label && (
        <text x={at.x} y={at.y + 4} text-anchor="middle">
          {trip(link)}
        </text>
      )}
    </g>
  );
}

function Node({ member, at, leads }: { member: Graph["members"][number]; at: Point; leads: boolean }) {
  const above = at.y < SIZE / 2 - 10;
  return (
    <g class={`node ${member.state}${leads ? " leads" : ""}`}>
      <circle cx={at.x} cy={at.y} r={leads ? 11 : 8} />
      <text x={at.x} y={at.y + (above ? -18 : 28)} text-anchor="middle">
        {member.name}
      </text>
    </g>
  );
}

export function trip(link: Link): string {
  return link.up ? (link.rttUs === null ? "…" : milliseconds(link.rttUs / 1000)) : "down";
}

function summary(seen: Graph): string {
  const up = seen.links.filter((link) => link.up);
  const slowest = Math.max(...up.map((link) => link.rttUs ?? 0), 0);
  return `${up.length} of ${seen.links.length} links are up${slowest ? `, the slowest takes ${milliseconds(slowest / 1000)}` : ""}`;
}

/** The same as a table, for those who can't see the drawing, and for many members. */
export function LinkTable({ seen, of }: { seen: Graph; of: "members" | "sites" }) {
  const short = (name: string) => name.slice(name.lastIndexOf("-") + 1);
  // each site numbers its members from 0
  const shortens = of === "members" && new Set(seen.members.map((one) => short(one.name))).size === seen.members.length;
  const cell = (a: number, b: number) => {
    const link = seen.links.find((one) => (one.a === a && one.b === b) || (one.a === b && one.b === a));
    if (link === undefined) return "";
    return trip(link).replace(" ms", "");
  };
  return (
    <table class="matrix">
      <caption class="hidden">Round trips between {of}, in ms</caption>
      <thead>
        <tr>
          <td>ms</td>
          {seen.members.map((member) => (
            <th key={member.name} scope="col" aria-label={member.name}>
              {shortens ? short(member.name) : member.name}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {seen.members.map((member, a) => (
          <tr key={member.name}>
            <th scope="row">{member.name}</th>
            {seen.members.map((other, b) => (
              <td key={other.name}>{a === b ? "–" : cell(a, b)}</td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}
