// The frame around all pages: who is signed in, which cluster, and whether figures are fresh.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { Actions } from "./actions";
import { CLUSTER, call } from "./api";
import { Clusters } from "./clusters";
import { Data } from "./data";
import { Documents } from "./documents";
import { Evidence } from "./evidence";
import { Outage, useLoaded } from "./load";
import { Overview } from "./overview";
import { Freshness, Notice } from "./parts";
import { useRoute } from "./route";
import type { Session } from "./types";
import { Users } from "./users";

const PAGES = { overview: "Overview", data: "Data", documents: "Documents", users: "Users", evidence: "Evidence", actions: "Actions" };
const KUBERNETES = document.body.dataset.site === "kubernetes";

export function App() {
  const [out, setOut] = useState(false);
  useLayoutEffect(() => {
    const leave = () => setOut(true);
    window.addEventListener("signed-out", leave);
    return () => window.removeEventListener("signed-out", leave);
  }, []);
  return out ? <SignIn /> : <Frame />;
}

/** The session needs a quorum, so pages don't wait for it. The overview matters most when there is none. */
function Frame() {
  const loaded = useLoaded<Session>("session");
  const session = loaded.value;
  // Somebody who has lost the right to this cluster must still be able to sign out.
  const signedIn = useRef(session);
  signedIn.current = session ?? (signedIn.current && { ...signedIn.current, client: "" });
  const route = useRoute();
  const main = useRef<HTMLElement>(null);
  const [signOutProblem, setSignOutProblem] = useState<string | null>(null);
  const page = KUBERNETES && !CLUSTER ? "clusters" : route.page in PAGES ? (route.page as keyof typeof PAGES) : "overview";
  const cluster = session?.cluster ?? CLUSTER ?? "";
  const needsClient = page === "data" || page === "documents" || page === "users";
  const outage = needsClient && loaded.state === "outdated" ? loaded : null;
  const refused = (session === null && loaded.problem !== null) || session?.client === "";
  useEffect(() => {
    document.title = `${page === "clusters" ? "Clusters" : PAGES[page]} · ${cluster || "DWCP"}`;
  }, [page, cluster]);
  const first = useRef(true);
  useEffect(() => {
    if (!first.current) main.current?.focus();
    first.current = false;
  }, [page]);
  return (
    <>
      <a class="skip" href="#main" onClick={(event) => (event.preventDefault(), main.current?.focus())}>
        Skip to the content
      </a>
      <header class="bar">
        <a class="brand" href="#/">
          <Logo size={22} />
          <span>{cluster || "DWCP"}</span>
        </a>
        <nav aria-label="Pages">
          {KUBERNETES && (
            <a href="./" aria-current={page === "clusters" ? "page" : undefined}>
              Clusters
            </a>
          )}
          {page !== "clusters" && Object.entries(PAGES).map(([name, title]) => (
            <a key={name} href={`#/${name}`} aria-current={name === page ? "page" : undefined}>
              {title}
            </a>
          ))}
        </nav>
        {signedIn.current && <Who session={signedIn.current} onFailure={setSignOutProblem} />}
      </header>
      <main id="main" ref={main} tabIndex={-1}>
        {signOutProblem && <Notice>Signing out failed, so you may still be signed in. {signOutProblem}</Notice>}
        {page === "clusters" && <Clusters route={route} />}
        {needsClient && refused && <h1>{PAGES[page]}</h1>}
        {needsClient && loaded.problem && <Freshness of={loaded} />}
        {needsClient && session?.client === "" && <Notice tone="info">You need the right to read the Secret of one of this cluster’s clients.</Notice>}
        <Outage.Provider value={outage}>
          {page === "overview" && <Overview route={route} />}
          {page === "data" && !refused && <Data route={route} session={session} />}
          {page === "documents" && !refused && <Documents route={route} />}
          {page === "users" && !refused && <Users own={loaded} />}
          {page === "evidence" && <Evidence />}
          {page === "actions" && <Actions />}
        </Outage.Provider>
      </main>
    </>
  );
}

function Logo({ size }: { size: number }) {
  return (
    <svg width={size} height={size} aria-hidden="true">
      <use href="#logo" />
    </svg>
  );
}

function Who({ session, onFailure }: { session: Session; onFailure: (problem: string | null) => void }) {
  const leave = async () => {
    onFailure(null);
    try {
      await call("logout", {});
      window.location.reload();
    } catch (error) {
      onFailure((error as Error).message);
    }
  };
  return (
    <div class="who">
      <span title={session.client && `Acts as the client ${session.client}`}>{session.user || session.client}</span>
      {session.signsIn && (
        <button type="button" class="quiet" onClick={leave}>
          Sign out
        </button>
      )}
    </div>
  );
}

function SignIn() {
  const [problem, setProblem] = useState<string | null>(null);
  const send = async (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    try {
      await call("login", { name: form.get("name") ?? "", password: form.get("password") });
      window.location.reload();
    } catch (error) {
      setProblem((error as Error).message);
    }
  };
  return (
    <main class="alone">
      <Logo size={40} />
      <h1>Sign in</h1>
      <form onSubmit={send}>
        {!KUBERNETES && (
          <label>
            Name
            <input name="name" required autocomplete="username" autofocus />
          </label>
        )}
        <label>
          {KUBERNETES ? "Kubernetes token" : "Password"}
          <input name="password" type="password" autocomplete={KUBERNETES ? "off" : "current-password"} autofocus={KUBERNETES} />
        </label>
        {KUBERNETES && (
          <p class="hint">
            You get the rights of this token. For a ServiceAccount, run <code>kubectl create token NAME</code>.
          </p>
        )}
        {problem && <Notice>{problem}</Notice>}
        <button type="submit" class="primary">
          Sign in
        </button>
      </form>
    </main>
  );
}
