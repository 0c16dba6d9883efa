// Which conditions need attention, in the reader's words, and what to do next.

import type { Tone } from "./parts";
import type { Condition, Overview, State } from "./types";
import { plural } from "./format";

export interface Banner {
  tone: Tone;
  title: string;
  message: string;
  next: string;
  command?: string;
}

const RECOVERY_HELP = "dwcp recover --help";

const isInconsistent = (condition: Condition) => condition.type === "Consistent" && condition.status === "False";

/** The cluster's health in a few words. */
export function health(seen: Overview, conditions: Condition[]): Omit<Banner, "next"> {
  const having = (state: State) => seen.members.filter((member) => member.state === state);
  const voting = having("voting").length;
  const total = seen.members.length;
  const missing = total - voting - having("unknown").length;
  const liars = seen.agreed.convicted.filter((name) => seen.members.some((member) => member.name === name)); // until they are replaced
  const spare = having("voting").filter((member) => !liars.includes(member.name)).length - seen.quorum;
  const votes = `${voting} of ${plural(total, "member")} ${voting === 1 ? "votes" : "vote"}`;
  const reason = conditions.find((one) => one.type === "Available" && one.status === "False")?.reason;
  if (conditions.some((one) => one.reason === "SiteEvicted")) {
    return { tone: "bad", title: "No access", message: "The other sites run the cluster without this one." };
  }
  if (conditions.some(isInconsistent)) {
    return { tone: "bad", title: "Not consistent", message: "The members’ data cannot be trusted." };
  }
  if (having("down").length === total) {
    if (reason === "Hibernated") return { tone: "calm", title: "Hibernated", message: "The members are stopped on purpose." };
    return { tone: "bad", title: "No member answers", message: "They are down, or the console cannot reach them." };
  }
  // The operator's request decides if members are hidden from the console.
  const isAvailable = conditions.some((one) => one.type === "Available" && one.status === "True");
  const isQuorumHidden = conditions.some((one) => one.type === "QuorumAtRisk" && one.reason === "NotChecked");
  const impaired = conditions.find((one) => one.type === "Impaired" && one.status === "True");
  const impairment = impaired && ADVICE[`Impaired True ${impaired.reason}`]?.title;
  if (total - missing + having("unreachable").length < seen.quorum && !isQuorumHidden) {
    return { tone: "bad", title: "Writes have stopped", message: `${votes}, and ${seen.quorum} must.` };
  }
  if (voting + missing < total) {
    return { tone: "calm", title: "Asking the members", message: `So far, ${votes}.` };
  }
  if (seen.agreed.store?.corrupt) {
    return { tone: "bad", title: "Requests fail", message: "The alarm CORRUPT is raised." };
  }
  if (seen.agreed.store?.full) {
    return { tone: "bad", title: "The store is full", message: `Reads and deletes go on: ${votes}.` };
  }
  if (reason === "RequestsFail") return { tone: "bad", title: "Requests fail", message: `${votes}, but the last test request failed.` };
  if (seen.agreed.leader === null) {
    return { tone: "warn", title: "Choosing a leader", message: `${votes}. Writes wait until there is a leader.` };
  }
  const more = spare <= 0 ? `No ${total > 1 ? "other " : ""}member may fail.` : `${plural(spare, missing > 0 ? "more member" : "member")} may fail.`;
  if (liars.length > 0) {
    return { tone: "bad", title: "A member has lied", message: `${votes}. ${more}` };
  }
  const explainsVotes = having("down").length === 0 && ["DNSFailure", "LinkDown", "DiskStalled"].includes(impaired?.reason ?? "");
  if (voting < seen.quorum || (impairment && (missing === 0 || explainsVotes))) {
    const message = isAvailable ? "Reads and writes go on." : "No test request has got through yet.";
    return { tone: "warn", title: impairment ?? "Not all members are reachable", message };
  }
  if (missing > 0) {
    return {
      tone: "warn",
      title: missing === 1 ? "One member is missing" : `${missing} members are missing`,
      message: `Reads and writes go on: ${votes}. ${more}`,
    };
  }
  if (conditions.some((condition) => condition.reason === "AnswersDisputed")) {
    return { tone: "warn", title: "Answers disputed", message: `${votes}, but a client reports false answers.` };
  }
  if (conditions.some((condition) => condition.type === "LimitReached" && condition.status === "True")) {
    return { tone: "warn", title: "At a limit", message: `${votes}, but some requests are refused.` };
  }
  return { tone: "good", title: "Healthy", message: `${total > 1 ? `All ${total} members vote` : "The only member votes"}. ${more}` };
}

/** By type, status and, where it matters, reason. */
const ADVICE: Record<string, Omit<Banner, "message">> = {
  "Degraded True VolumeLost": {
    tone: "warn",
    title: "A member has lost its disk",
    next: "Nothing to do while a quorum votes: a new member takes this one’s place.",
  },
  "Degraded True DiskFailed": {
    tone: "bad",
    title: "A disk has failed",
    next: "Repair the disk, and keep its data. The member then starts again by itself.",
  },
  "StoreFull True": {
    tone: "bad",
    title: "The store is full",
    next: "Writes resume by themselves when there is space again.",
  },
  "StoreFull False NearlyFull": {
    tone: "warn",
    title: "The store is nearly full",
    next: "At 94% of the quota, the store refuses writes.",
  },
  "StoreFull False DiskLow": {
    tone: "warn",
    title: "A disk is nearly full",
    next: "If too many members run low on space, the store refuses writes.",
  },
  "Ready False NotSupervised": {
    tone: "warn",
    title: "Nobody repairs this cluster",
    next: "Members that fail are not restarted, and actions wait. See what to do:",
    command: "dwcp status",
  },
  "Ready Unknown StatusStale": {
    tone: "warn",
    title: "Nobody repairs this cluster",
    next: "Actions wait, and other warnings on this page may be out of date. Find the operator:",
    command: "kubectl get pods -A -l app.kubernetes.io/name=dwcp-operator",
  },
  "Consistent False": {
    tone: "bad",
    title: "Repairs have stopped",
    next: "Don’t delete any volume: it may have the only good copy. If you must recover the cluster:",
    command: RECOVERY_HELP,
  },
  "Impaired True DNSFailure": {
    tone: "warn",
    title: "DNS fails",
    next: "Check the name servers. Until they answer, don’t restart members.",
  },
  "Impaired True DiskStalled": {
    tone: "warn",
    title: "A disk is stalled",
    next: "Check the member’s volume and its machine. The member votes again when the disk answers.",
  },
  "Impaired True LinkDown": {
    tone: "warn",
    title: "A link is down",
    next: "Both members run. Check the routes, firewalls and DNS between them.",
  },
  "Impaired True PacketLoss": {
    tone: "warn",
    title: "A link loses packets",
    next: "Requests may be slower. Check the network between these members.",
  },
  "Impaired True ClockSkew": {
    tone: "warn",
    title: "A clock is wrong",
    next: "Repair the time service on the member’s machine. Writes and leases are not affected.",
  },
  "Impaired True ClocksDisagree": {
    tone: "warn",
    title: "The clocks disagree",
    next: "Writes and leases are not affected.",
  },
  "LimitReached False NearLimit": {
    tone: "warn",
    title: "A limit is nearly reached",
    next: "That page says how to make room before writes are refused.",
  },
  "LimitReached True UsedUp": {
    tone: "bad",
    title: "A limit is reached",
    next: "Writes that need more room are refused. That page says how to make room.",
  },
  "LimitReached True": {
    tone: "warn",
    title: "Some requests are refused",
    next: "That page says what to do about each limit. This ends by itself when the refusals stop.",
  },
  "Degraded True CertificateExpiring": {
    tone: "warn",
    title: "A certificate expires soon",
    next: "The renewed certificate takes effect without a restart.",
  },
  "Degraded True CertificateInvalid": {
    tone: "bad",
    title: "A certificate is not valid",
    next: "The renewed certificate takes effect without a restart.",
  },
  "Available False Hibernated": {
    tone: "info",
    title: "The cluster is hibernated",
    next: "Its data stays on the volumes.",
  },
  "QuorumAtRisk True QuorumLost": {
    tone: "bad",
    title: "Too few members vote",
    next: "Don’t restart the members that still vote.",
  },
  "Available False StartingMembers": {
    tone: "info",
    title: "The members are starting",
    next: "Nothing to do. This usually takes a few seconds.",
  },
  "Degraded True SecretMissing": {
    tone: "warn",
    title: "A key or a Secret is missing",
    next: "Restore it from a copy. This message goes away within a minute after that.",
  },
  "Available False Checking": {
    tone: "info",
    title: "A quorum has just formed",
    next: "Nothing to do. This usually takes a second.",
  },
  "Available False RequestsFail": {
    tone: "bad",
    title: "Requests fail",
    next: "A quorum votes, so there is nothing to recover. See what the members report:",
    command: "dwcp status",
  },
  "Available False": {
    tone: "bad",
    title: "Writes have stopped",
    next: "Bring members back until a quorum votes. If they are gone for good, recover the cluster from those that are left:",
    command: RECOVERY_HELP,
  },
  "Degraded True": {
    tone: "warn",
    title: "A member needs attention",
    next: "The cluster restarts members by itself. If this stays for a minute, see the details:",
    command: "dwcp status",
  },
  "QuorumAtRisk True": {
    tone: "warn",
    title: "No other member may fail",
    next: "Don’t restart or update members until more of them vote.",
  },
  "ByzantineFault True": {
    tone: "bad",
    title: "A member has lied",
    next: "The member is replaced automatically. Find out who had access to its machine. The proof is under Evidence.",
  },
  "ByzantineFault Unknown AnswersDisputed": {
    tone: "warn",
    title: "A client accuses a member",
    next: "Read that client’s log. If you trust the client, replace the member. Otherwise revoke the client.",
  },
  "ByzantineFault Unknown": {
    tone: "info",
    title: "A member is accused",
    next: "Too few members show a proof. Wait, or look under Evidence.",
  },
  "Progressing True SwitchingMode": {
    tone: "info",
    title: "The cluster is changing its protocol",
    next: "Nothing to do. This usually takes a few seconds.",
  },
  "Progressing True WaitingForQuorum": {
    tone: "warn",
    title: "A change is waiting",
    next: "It goes on when more members vote.",
  },
  "Progressing True": {
    tone: "info",
    title: "A change is under way",
    next: "Nothing to do. Each step waits until a quorum votes without the member that it restarts.",
  },
  "SitesIndependent False": {
    tone: "warn",
    title: "One site can stop the cluster",
    next: "To change that, the sites must agree on another policy.",
  },
  "Degraded True PolicyDiffers": {
    tone: "warn",
    title: "This site’s manifest has another policy",
    next: "The agreed policy applies here too.",
  },
  "Degraded True SiteEvicted": {
    tone: "bad",
    title: "This site is not part of the cluster",
    next: "Its members and clients have no access.",
  },
  "VersionBehind True HeldBack": {
    tone: "warn",
    title: "The cluster still follows the rules of an older release",
    next: "Update, start or replace the members that hold it back. Until then, you can roll the update back.",
  },
  "VersionBehind True": {
    tone: "info",
    title: "The cluster version is about to rise",
    next: "After that, you cannot roll the update back.",
  },
  "NodesSpread False": {
    tone: "warn",
    title: "One node holds too many members",
    next: "Spread the members over more nodes, so that the loss of one node doesn’t stop writes.",
  },
  "ZonesSpread False": {
    tone: "warn",
    title: "One zone holds too many members",
    next: "Spread the members over more zones, so that the loss of one zone doesn’t stop writes.",
  },
};

/** A banner for each condition that people should know of, the worst first. `cluster` is given on Kubernetes. */
export function banners(conditions: Condition[], cluster: string | null): Banner[] {
  const [namespace, name] = cluster?.split("/") ?? [];
  const fitting = (command?: string) => (cluster && command === "dwcp status" ? `kubectl describe dwcp ${name} -n ${namespace}` : command);
  const order: Tone[] = ["bad", "warn", "info"];
  // Progressing repeats the cause of a member that cannot start, or waits for it. "Nothing to do" would be wrong then.
  const problem = conditions.find((one) => one.type === "Degraded" && one.status === "True");
  // The advice for other conditions assumes that the majority is right.
  const inconsistent = conditions.filter(isInconsistent);
  return (inconsistent.length > 0 ? inconsistent : conditions)
    .filter((one) => one.type !== "Progressing" || !problem || (one.reason !== problem.reason && !one.message.startsWith("waiting")))
    .filter((one) => one.type !== "Available" || one.reason !== "StoreFull") // the condition StoreFull says more
    .filter((one) => one.type !== "Available" || !one.message.includes("enough members run")) // there is nothing to recover
    .filter((condition) => condition.type !== "Available" || !condition.message.includes("the disks of")) // Degraded or StoreFull says more
    .filter((one) => one.reason !== "WaitingForSites") // the panel of the sites says more
    .flatMap((one) => {
      const state = `${one.type} ${one.status}`;
      const advice = ADVICE[`${state} ${one.reason}`] ?? ADVICE[state];
      const message = one.message.replace(/^[a-z]+(?= )/, (word) => word.charAt(0).toUpperCase() + word.slice(1));
      // Only the operator knows the full command, with the cluster's directory or name.
      const recovery = advice?.command === RECOVERY_HELP ? message.match(/`((?:kubectl )?dwcp recover [^`]*)`/)?.[1] : undefined;
      return advice ? [{ ...advice, message, command: recovery ?? fitting(advice.command) }] : [];
    })
    .sort((a, b) => order.indexOf(a.tone) - order.indexOf(b.tone));
}
