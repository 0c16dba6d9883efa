// The sites of a cluster, the distances between them, and the policy that they are about to agree on.

import { type Graph, LinkTable, Links } from "./links";
import { TONES } from "./members";
import { Notice, Panel, Scroll, Sign } from "./parts";
import type { Link, Overview, Policy, Site, State } from "./types";

const statesOf = (site: Site, seen: Overview) => seen.members.filter((one) => site.members.includes(one.name)).map((one) => one.state);

function stateOf(site: Site, seen: Overview): State {
  const [first = "unknown", ...others] = statesOf(site, seen);
  return others.every((state) => state === first) ? first : "not-voting";
}

/** Two sites are as far apart as the fastest link between their members. */
function graphOf(sites: Site[], seen: Overview): Graph {
  const homes = seen.members.map((member) => sites.findIndex((site) => site.members.includes(member.name)));
  const between = (a: number, b: number): Link => {
    const up = seen.links.filter((link) => link.up && [a, b].every((site) => site === homes[link.a] || site === homes[link.b]));
    const trips = up.flatMap((link) => link.rttUs ?? []);
    return { a, b, up: up.length > 0, rttUs: trips.length > 0 ? Math.min(...trips) : null, loss: null };
  };
  return {
    members: sites.map((site) => ({ name: site.name, state: stateOf(site, seen) })),
    links: sites.flatMap((_, b) => sites.slice(0, b).map((_, a) => between(a, b))),
    agreed: { leader: sites.find((site) => site.members.includes(seen.agreed.leader ?? ""))?.name ?? null },
  };
}

export function Sites({ sites, policy, seen }: { sites: Site[]; policy: Policy; seen: Overview }) {
  const graph = graphOf(sites.filter((site) => site.joined), seen);
  return (
    <div class="columns">
      <Panel title="Sites" class="members sites" aside={<span>agreed policy: {policy.version ? `version ${policy.version}` : "none"}</span>}>
        {policy.pending && (
          <Notice tone="info">
            <strong>Pending policy,</strong> {policy.pending}
            {policy.changes.map((change) => (
              <small key={change}>{change}</small>
            ))}
          </Notice>
        )}
        <Scroll label="Sites">
          <table>
            <thead>
              <tr>
                <th scope="col">Site</th>
                <th scope="col">Voting members</th>
                <th scope="col" class="wide">Address</th>
                <th scope="col" class="number">Version</th>
                <th scope="col" class="number">Applied policy</th>
              </tr>
            </thead>
            <tbody>
              {sites.map((site) => (
                <Row key={`${site.name} ${site.joined}`} site={site} own={site.name === policy.site} seen={seen} />
              ))}
            </tbody>
          </table>
        </Scroll>
      </Panel>
      {graph.links.length > 0 && (
        <Panel title="Distances" class="network" aside={<span>round trips</span>}>
          <Links seen={graph} />
          <details>
            <summary>Show as a table</summary>
            <Scroll label="Distances">
              <LinkTable seen={graph} of="sites" />
            </Scroll>
          </details>
        </Panel>
      )}
    </div>
  );
}

function Row({ site, own, seen }: { site: Site; own: boolean; seen: Overview }) {
  const state = stateOf(site, seen);
  const voting = statesOf(site, seen).filter((one) => one === "voting").length;
  return (
    <tr class={state}>
      <th scope="row">
        {site.name}
        <small>{own && "this site"}</small>
      </th>
      <td>
        <span class="state">
          <Sign tone={site.problem && state === "voting" ? "warn" : TONES[state]} />
          {site.joined ? `${voting} of ${site.members.length}` : "Not joined"}
        </span>
        <small>{site.problem}</small>
      </td>
      <td class="wide">{site.address}</td>
      <td class="number">{site.versions.join(", ") || "–"}</td>
      <td class="number">{site.policyVersion ?? "–"}</td>
    </tr>
  );
}
