// Which conditions need attention, in the reader's words, and what to do next.

import type { Tone } from "./parts";
import type { Condition, Overview } from "./types";
import { plural } from "./format";

export interface Banner {
  tone: Tone;
  title: string;
  message: string;
  next: string;
  command?: string;
}

/** The cluster's health in a few words. */
export function health(seen: Overview): Banner {
  const voting = seen.members.filter((member) => member.state === "voting").length;
  const total = seen.members.length;
  const missing = total - voting;
  const names = seen.members.map((member) => member.name);
  const liars = seen.agreed.convicted.map((one) => one.member).filter((name) => names.includes(name)); // until they are replaced
  const honest = seen.members.filter((member) => member.state === "voting" && !liars.includes(member.name));
  const spare = honest.length - seen.quorum;
  const votes = `${voting} of ${total} members vote`;
  if (voting < seen.quorum) {
    return {
      tone: "bad",
      title: "Writes have stopped",
      message: `${votes}, and ${seen.quorum} are needed.`,
      next: "Bring members back. No data is lost.",
    };
  }
  if (seen.agreed.store?.full) {
    return { tone: "bad", title: "The store is full", message: `Reads and deletes go on: ${votes}.`, next: "Delete keys, or raise the quota." };
  }
  const more = spare <= 0 ? "No other member may fail." : `${plural(spare, missing > 0 ? "more member" : "member")} may fail.`;
  if (liars.length > 0) {
    return { tone: "bad", title: "A member has lied", message: `${votes}. ${more}`, next: "See the evidence." };
  }
  if (missing > 0) {
    return {
      tone: "warn",
      title: missing === 1 ? "One member is missing" : `${missing} members are missing`,
      message: `Reads and writes go on: ${votes}. ${more}`,
      next: "",
    };
  }
  return { tone: "good", title: "Healthy", message: `All ${total} members vote. ${more}`, next: "" };
}

/** By type, status and, where it matters, reason. */
const ADVICE: Record<string, Omit<Banner, "message">> = {
  "Degraded True VolumeLost": {
    tone: "warn",
    title: "A member has lost its disk",
    next: "Nothing to do while a quorum votes: a new member takes this one’s place.",
  },
  "Available False StoreFull": {
    tone: "bad",
    title: "The store is full",
    next: "Delete keys, or raise the quota. Writes then resume by themselves.",
  },
  "StoreFull False NearlyFull": {
    tone: "warn",
    title: "The store is nearly full",
    next: "At 94% of the quota, the store refuses writes.",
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
    command: "dwcp recover --help",
  },
  "Degraded True": {
    tone: "warn",
    title: "A member needs attention",
    next: "The cluster restarts members by itself. If this stays for a minute, read the member’s log:",
    command: "dwcp status",
  },
  "QuorumAtRisk True": {
    tone: "warn",
    title: "No other member may fail",
    next: "Don’t restart or update members until all of them vote again.",
  },
  "ByzantineFault True": {
    tone: "bad",
    title: "A member has lied",
    next: "The member is replaced automatically. Find out who had access to its machine. The proof is under Evidence.",
  },
  "ByzantineFault Unknown": {
    tone: "info",
    title: "A member is accused",
    next: "Too few members show a proof. Wait, or look under Evidence.",
  },
  "ModeSettled False": {
    tone: "info",
    title: "The cluster is changing its protocol",
    next: "Nothing to do. This usually takes a few seconds.",
  },
  "Progressing True": {
    tone: "info",
    title: "A change is under way",
    next: "Nothing to do. Each step waits until a quorum votes without the member that it restarts.",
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

/** A banner for each condition that people should know of, the worst first. */
export function banners(conditions: Condition[]): Banner[] {
  const order: Tone[] = ["bad", "warn", "info"];
  // Progressing repeats the cause of a member that cannot start. "Nothing to do" would be wrong then.
  const problem = conditions.find((one) => one.type === "Degraded" && one.status === "True");
  return conditions
    .filter((one) => one.type !== "Progressing" || one.reason !== problem?.reason)
    .flatMap((one) => {
      const name = `${one.type} ${one.status}`;
      const advice = ADVICE[`${name} ${one.reason}`] ?? ADVICE[name];
      const message = one.message.replace(/^[a-z]+(?= )/, (word) => word.charAt(0).toUpperCase() + word.slice(1));
      return advice ? [{ ...advice, message }] : [];
    })
    .sort((a, b) => order.indexOf(a.tone) - order.indexOf(b.tone));
}
