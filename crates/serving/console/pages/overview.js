// The state of the cluster: one sentence, the figures behind it, its nodes, keyspaces and backups.

import { h, s, show, table } from "./dom.js";
import { consoleOf, onOverview } from "./data.js";
import { brief, clock, count, micros, size, span } from "./format.js";
import { latencies } from "./latencies.js";
import { usage } from "./usage.js";

/** Seconds that the lines show. */
const SECONDS = 120;
const EVENTS_MAX = 50;
/** A certificate is highlighted this long before it expires. */
const EXPIRY_WARNING_MS = 30 * 86_400_000;

/** Figures and events since the console was opened; kept while other pages are open. */
const seen = { requests: [], p99: [], events: [], nodes: new Map(), text: "" };

export function open(root) {
  return onOverview((overview) => show(root, page(overview)));
}

/** Notes what has changed since the last overview. */
function note(overview) {
  const tell = (text) => {
    seen.events.unshift([clock(), text]);
    seen.events.length = Math.min(seen.events.length, EVENTS_MAX);
  };
  for (const node of overview.nodes) {
    const state = node.silence ? "is unreachable" : "is reachable again";
    const before = seen.nodes.get(node.id);
    if (before && before !== state) tell(`Node ${node.id} ${state}.`);
    if (!before && seen.nodes.size >= overview.nodes.length) tell(`Node ${node.id} joined.`);
    seen.nodes.set(node.id, state);
  }
  if (seen.text && seen.text !== overview.health.text) tell(overview.health.text);
  seen.text = overview.health.text;
  const push = (list, value) => {
    list.push(value);
    if (list.length > SECONDS) list.shift();
  };
  if (overview.traffic) {
    push(seen.requests, overview.traffic.reads_per_s + overview.traffic.writes_per_s);
    push(seen.p99, overview.traffic.p99_us ?? 0);
  }
}

// Also while another page is open, so that nothing is missed.
onOverview(note);

/** A line of the last values; its height is that of the largest. */
function line(values, name) {
  const [width, height, most] = [200, 36, Math.max(1, ...values)];
  const step = width / (Math.max(values.length, SECONDS / 4) - 1);
  const points = values.map(
    (value, i) =>
      `${(width - (values.length - 1 - i) * step).toFixed(1)},` +
      `${(height - 2 - (value / most) * (height - 4)).toFixed(1)}`,
  );
  return s(
    "svg",
    {
      viewBox: `0 0 ${width} ${height}`,
      class: "line",
      role: "img",
      "aria-label": `${name} over the last two minutes`,
      preserveAspectRatio: "none",
    },
    s("polyline", { points: points.join(" "), "vector-effect": "non-scaling-stroke" }),
  );
}

const figure = (name, value, detail, drawing) =>
  h(
    "div",
    { class: "figure" },
    h("dt", null, name),
    h("dd", null, h("b", null, value), detail && h("span", null, detail), drawing),
  );

function figures({ traffic, nodes }) {
  const sizes = nodes.map((node) => node.status?.sizes).filter(Boolean);
  const sum = (name) => sizes.reduce((all, one) => all + one[name], 0);
  const least = Math.min(...sizes.map((one) => one.free));
  const lag = Math.max(0, ...sizes.map((one) => one.lag));
  const split =
    traffic && `${brief(traffic.reads_per_s)} reads, ${brief(traffic.writes_per_s)} writes`;
  return h(
    "dl",
    { class: "figures" },
    figure(
      "Requests per second",
      traffic ? brief(traffic.reads_per_s + traffic.writes_per_s) : "–",
      split,
      line(seen.requests, "Requests per second"),
    ),
    figure(
      "Latency (p99)",
      micros(traffic?.p99_us),
      `p50 ${micros(traffic?.p50_us)}, p99.9 ${micros(traffic?.p999_us)}`,
      line(seen.p99, "Latency (p99)"),
    ),
    figure(
      "Disk usage",
      sizes.length ? size(sum("used")) : "–",
      sizes.length ? `${size(least)} free on the fullest node` : null,
    ),
    figure("Compaction debt", sizes.length ? size(sum("debt")) : "–"),
    figure(
      "Replication lag",
      sizes.length ? size(lag) : "–",
      "of the slowest replica",
    ),
  );
}

function nodeTable(overview) {
  const rows = overview.nodes.map((node) => {
    const { status } = node;
    const state = node.silence
      ? h("span", { class: "bad", title: node.silence }, "unreachable")
      : [status.state, node.standing && `, ${node.standing}`];
    const href = consoleOf(overview, node);
    const address = href ? h("a", { href }, node.client) : node.client;
    return {
      key: node.id,
      cells: [
        h("span", null, node.id, node.id === overview.node ? " (this node)" : ""),
        address,
        node.zone || "–",
        state,
        status ? `${status.leads} / ${status.replicas}` : "–",
        node.requests_per_s === null ? "–" : brief(node.requests_per_s),
        status?.sizes ? size(status.sizes.free) : "–",
        status ? span(status.uptime_ms) : "–",
        status?.version ?? "–",
      ],
    };
  });
  return table(
    "Nodes",
    [
      "Node",
      "Client address",
      "Zone",
      "State",
      ["Leaders / replicas"],
      ["Requests/s"],
      ["Free space"],
      ["Uptime"],
      "Version",
    ],
    rows,
  );
}

const keyspaceTable = (overview) =>
  table(
    "Keyspaces",
    [
      "Keyspace",
      "Kind",
      ["Ranges"],
      "Splits",
      ["Replicas"],
      "History retention",
      ["Quota"],
      ["Stored size"],
      ["Requests/s"],
      ["Latency (p99)"],
      ["Watches"],
    ],
    overview.keyspaces.map((one) => ({
      key: one.name,
      cells: [
        h("a", { href: `#/keys/${encodeURIComponent(one.name)}` }, one.name),
        one.suspended ? `${one.kind}, suspended` : one.kind,
        one.ranges_requested ? `${one.ranges} of ${one.ranges_requested}` : one.ranges,
        one.splits === "auto" ? `auto, above ${size(one.range_bytes)}` : one.splits,
        one.replicas,
        one.history,
        one.quota_bytes ? size(one.quota_bytes) : "–",
        Number.isFinite(one.stored_bytes) ? size(one.stored_bytes) : "–",
        one.traffic ? brief(one.traffic.requests_per_s) : "–",
        micros(one.traffic?.p99_us),
        one.traffic ? brief(one.traffic.watches) : "–",
      ],
    })),
  );

function tenants({ tenants = [] }) {
  const rows = tenants.map(({ name, connections, connections_max, refused, expires_at_s }) => {
    const left = expires_at_s * 1000 - Date.now();
    const expiry = left > 0 ? `in ${span(left)}` : "expired";
    return {
      key: name,
      cells: [
        name,
        `${connections} of ${connections_max}`,
        brief(refused),
        h("span", { class: left < EXPIRY_WARNING_MS ? "bad" : null }, expiry),
      ],
    };
  });
  const heads = ["Tenant", ["Connections to this node"], ["Refused"], "Certificate expiry"];
  return rows.length ? [h("h2", null, "Tenants"), table("Tenants", heads, rows)] : null;
}

function backups({ backups = [] }) {
  const rows = backups.map(({ name, last, late, interval_ms, runner }) => {
    const age = last ? `${span(last.age_ms)} ago` : "none yet";
    return {
      key: name,
      cells: [
        name,
        h("span", { class: late ? "bad" : null, title: last?.name }, late ? `${age} (late)` : age),
        last ? (last.full ? "full" : "incremental") : "–",
        last ? size(last.bytes) : "–",
        interval_ms ? span(interval_ms) : "–",
        runner || "–",
      ],
    };
  });
  const heads = ["Schedule", "Last backup", "Kind", ["Size"], ["Interval"], "Run by"];
  if (rows.length) return table("Backups", heads, rows);
  return h(
    "p",
    { class: "no-backup" },
    "This cluster has no record of a backup. Create one with ",
    h("code", null, "holdfast backup create STORE"),
    ", or schedule them with ",
    h("code", null, "holdfast backup run STORE"),
    ".",
  );
}

function page(overview) {
  const { health, moves, splits } = overview;
  const others = health.problems.filter((problem) => !health.text.includes(problem));
  return [
    h("h1", { class: `state ${health.level}`, "aria-live": "polite" }, health.text),
    others.length
      ? h(
          "ul",
          { class: "problems" },
          others.map((text) => h("li", null, text)),
        )
      : null,
    moves ? h("p", null, h("a", { href: "#/ring" }, `Moving ${count(moves, "range")}`)) : null,
    splits ? h("p", null, h("a", { href: "#/ring" }, `Splitting ${count(splits, "range")}`)) : null,
    figures(overview),
    h("h2", null, "Nodes"),
    nodeTable(overview),
    latencies(overview),
    h("h2", null, "Keyspaces"),
    keyspaceTable(overview),
    usage(overview),
    tenants(overview),
    h("h2", null, "Backups"),
    backups(overview),
    seen.events.length
      ? [
          h("h2", null, "Events since you opened the console"),
          h(
            "ol",
            { class: "events" },
            seen.events.map(([time, text]) =>
              h("li", { key: time + text }, h("time", null, time), text),
            ),
          ),
        ]
      : null,
  ];
}
