// The state of the cluster, as this node tells it: once a second while the page can be seen.

import { ask, h } from "./dom.js";

const PERIOD = 1000;

/** The URL of this node as the browser reaches it, with any path prefix and no final slash. */
export const BASE = location.origin + new URL("..", import.meta.url).pathname.slice(0, -1);

/** Whether the browser reaches this node on its own port, without a proxy or a forwarded port. */
export function isDirect({ nodes, node }) {
  const port = location.port || (location.protocol === "https:" ? 443 : 80);
  const own = nodes.find((one) => one.id === node);
  return BASE === location.origin && Boolean(own?.http?.endsWith(`:${port}`));
}

/** Returns the URL of another node's console; `null` if the browser is unlikely to reach it. */
export const consoleOf = (overview, node) =>
  node.http && node.id !== overview.node && isDirect(overview)
    ? `${location.protocol}//${node.http}/`
    : null;

/** The token, or API key, for what has users. It is forgotten with the page. */
let token = "";

/** Asks for the token of a user, then calls `again`. */
async function enterToken(again) {
  const field = h("input", {
    type: "password",
    id: "token",
    autocomplete: "off",
    // Browsers send no request at all with anything else.
    pattern: "\\s*[\\x21-\\x7e]*\\s*",
    title: "A token contains only printable ASCII characters, without spaces.",
  });
  const label = h("label", { for: "token" }, "API key or token ", field);
  if (!(await ask("Authenticate", label, ["use", "Continue", "main"]))) return;
  token = field.value.trim();
  again();
}

/** The answer, beside the status 400, to a hand-over that needs a token and has none. */
const NO_USER = "user name is empty";

/** Whether a request was refused because of its caller. */
export const isAboutCaller = (error) => error.status === 401 || error.status === 403;

/** Whether the same request may succeed later. */
export const isPassing = (error) => !(error.status < 500) || error.status === 429;

/** Whether an error proves that nothing was changed. Who stands between here and the node cannot. */
export const isWithoutEffect = (error) =>
  error.status < 500 || error.problem?.may_have_happened === false;

/** Tells an error. If the caller is not known or may not do this, a token can be entered. */
export function complaint(error, again) {
  return h(
    "p",
    { class: "alert" },
    error.message,
    isAboutCaller(error)
      ? [" ", h("button", { type: "button", onclick: () => enterToken(again) }, "Enter a token")]
      : null,
  );
}

/** An answer that is an error. `problem` is its body, if it has one. */
export class Refusal extends Error {
  constructor(status, problem) {
    super(problem?.detail || problem?.title || `the server responded with status ${status}`);
    this.status = status;
    this.problem = problem ?? {};
  }
}

/** Sends a request to this node; throws a `Refusal` if it is refused. */
export async function request(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token) headers.set("authorization", `Bearer ${token}`);
  // A page of another origin cannot send this header. Behind a proxy, it may be the only proof.
  headers.set("holdfast-same-origin", "1");
  const answer = await fetch(BASE + path, { cache: "no-store", ...options, headers });
  if (answer.ok) return answer;
  const isProblem = answer.headers.get("content-type")?.includes("json");
  const problem = isProblem ? await answer.json().catch(() => null) : null;
  const isNobody = answer.status === 401 || problem?.detail === NO_USER;
  if (problem && isNobody && !headers.has("authorization")) {
    // Programs are told which header to send; people get a button.
    const whose = problem.detail?.includes("cluster has users") ? "cluster" : "keyspace";
    throw new Refusal(401, { ...problem, detail: `This ${whose} requires authentication.` });
  }
  throw new Refusal(answer.status, problem);
}

/**
 * Asks for `path` again and again while the page can be seen. Returns a function that ends it.
 * Each answer is followed by a pause that is longer than it took: a slow node gets fewer requests.
 */
export function follow(path, take, fail = () => {}, period = PERIOD) {
  let [timer, isAsking, isOver] = [0, false, false];
  async function ask() {
    clearTimeout(timer);
    if (isOver || isAsking || document.hidden) return;
    isAsking = true;
    const began = performance.now();
    try {
      const limit = AbortSignal.timeout(5000);
      const answer = await (await request(path, { signal: limit })).json();
      if (!isOver) take(answer);
    } catch (error) {
      if (!isOver) fail(error);
    }
    isAsking = false;
    const took = performance.now() - began;
    timer = setTimeout(ask, Math.max(period - took, took, 100));
  }
  document.addEventListener("visibilitychange", ask);
  ask();
  return () => {
    isOver = true;
    clearTimeout(timer);
    document.removeEventListener("visibilitychange", ask);
  };
}

/** The newest overview, and those who want to know of the next one. */
export const cluster = { overview: null, error: null, watchers: new Set() };

/** Calls `take` with each overview, first with the newest. Returns a function that ends it. */
export function onOverview(take) {
  cluster.watchers.add(take);
  if (cluster.overview) take(cluster.overview);
  return () => cluster.watchers.delete(take);
}

/** Begins to follow the overview, which every page needs. */
export function start(changed) {
  const tell = () => {
    changed();
    if (cluster.overview && !cluster.error)
      cluster.watchers.forEach((take) => take(cluster.overview));
  };
  follow(
    "/console/api/overview",
    (overview) => {
      Object.assign(cluster, { overview, error: null });
      tell();
    },
    (error) => {
      cluster.error = error;
      tell();
    },
  );
}
