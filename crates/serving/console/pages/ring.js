// The hash ring of a keyspace. Each node has a circle of its own, on which its replicas stand where
// their ranges do; the leader of a range is filled.

import { h, s, show } from "./dom.js";
import { follow } from "./data.js";
import { clock, count, size, span } from "./format.js";

const CENTER = 250;
const OUTER = 240;
const INNER = 96;
/** Gap at the top, in turns, where the ring begins and ends. The numbers of the nodes are there. */
const GAP = 0.035;
const EVENTS_MAX = 100;
/** Beyond this number of ranges, neighbors are drawn together: a segment is about a pixel wide. */
const SLICES_MAX = 512;
/** Maximum length of the lists of splits and of reasons to wait. */
const LISTED_MAX = 20;

/** Changes since the console was opened. */
const seen = { leaders: new Map(), replicas: new Map(), spans: new Map(), events: [] };

export function open(root, parts) {
  const state = { keyspace: decodeURIComponent(parts[0] ?? ""), chosen: null, ranges: null };
  const draw = () => state.ranges && show(root, page(state, draw));
  const end = follow("/console/api/ranges", (ranges) => {
    note(ranges);
    state.ranges = ranges;
    draw();
  });
  return end;
}

/** Notes leaderships and replicas that have moved, and ranges that have split. */
export function note({ ranges }) {
  const tell = (text) => {
    seen.events.unshift([clock(), text]);
    seen.events.length = Math.min(seen.events.length, EVENTS_MAX);
  };
  const halved = ranges.filter((range) => (seen.spans.get(range.id) ?? range.end) !== range.end);
  if (halved.length === 1) tell(`Range ${halved[0].id} has split.`);
  if (halved.length > 1) tell(`${count(halved.length, "range")} have split.`);
  for (const range of ranges) {
    seen.spans.set(range.id, range.end);
    const [leader, before] = [range.leader, seen.leaders.get(range.id)];
    if (before !== undefined && before !== leader) {
      tell(
        leader
          ? `Range ${range.id}: new leader is node ${leader}${before ? ` (was ${before})` : ""}.`
          : `Range ${range.id} has no leader.`,
      );
    }
    seen.leaders.set(range.id, leader);
    const nodes = range.replicas
      .map((replica) => replica.node)
      .sort((a, b) => a - b)
      .join(", ");
    const old = seen.replicas.get(range.id);
    if (old && old !== nodes) tell(`Range ${range.id} is now on nodes ${nodes} (was ${old}).`);
    seen.replicas.set(range.id, nodes);
  }
}

/** Names of the keyspaces: the usual one first, the cluster's own last. */
export function keyspaces(ranges) {
  const rank = (name) => ({ default: 0, sys: 2 })[name] ?? 1;
  const names = [...new Set(ranges.map((range) => range.keyspace))];
  return names.sort((a, b) => rank(a) - rank(b) || (a < b ? -1 : 1));
}

/** A place on the ring, `0` to `1`, from 16 hexadecimal digits. */
const place = (digits) => parseInt(digits.slice(0, 8), 16) / 2 ** 32;

/** The places at which a range begins and ends. */
const extent = (range) => [place(range.start), place(range.end) || 1];

function point(radius, turn) {
  const angle = 2 * Math.PI * (GAP / 2 + turn * (1 - GAP));
  const [x, y] = [CENTER + radius * Math.sin(angle), CENTER - radius * Math.cos(angle)];
  return `${x.toFixed(2)} ${y.toFixed(2)}`;
}

/** The outline of a part of a circle. */
function arc(inner, outer, from, to) {
  const large = (to - from) * (1 - GAP) > 0.5 ? 1 : 0;
  return (
    `M${point(outer, from)}A${outer} ${outer} 0 ${large} 1 ${point(outer, to)}` +
    `L${point(inner, to)}A${inner} ${inner} 0 ${large} 0 ${point(inner, from)}Z`
  );
}

const describe = (range) =>
  [
    `Range ${range.id}`,
    range.leader ? `leader on node ${range.leader}` : "no leader",
    `replicas on nodes ${range.replicas.map((replica) => replica.node).join(", ")}`,
  ].join(", ");

/** The classes with which a replica is drawn. */
const kindOf = (range, replica) =>
  [
    "replica",
    replica.node === range.leader && "leads",
    !replica.voter && "learns",
    replica.behind && "behind",
  ]
    .filter(Boolean)
    .join(" ");

/** One path for all replicas of each kind on a node. Neighbors of one kind are joined. */
function together(ranges, track) {
  const runs = new Map();
  for (const range of ranges) {
    const [from, to] = extent(range);
    for (const replica of range.replicas) {
      const kind = kindOf(range, replica);
      const key = `${replica.node} ${kind}`;
      if (!runs.has(key)) runs.set(key, { node: replica.node, kind, parts: [] });
      const { parts } = runs.get(key);
      if (parts.at(-1)?.[1] === from) parts.at(-1)[1] = to;
      else parts.push([from, to]);
    }
  }
  return [...runs].map(([key, { node, kind, parts }]) =>
    s("path", { key, class: kind, d: parts.map((part) => arc(...track(node), ...part)).join("") }),
  );
}

/** The range at the angle of a pointer, if there is one. */
function pointed(event, ranges) {
  const box = event.currentTarget.ownerSVGElement.getBoundingClientRect();
  const x = event.clientX - box.left - box.width / 2;
  const y = event.clientY - box.top - box.height / 2;
  const turn = (((Math.atan2(x, -y) / (2 * Math.PI) + 1) % 1) - GAP / 2) / (1 - GAP);
  return ranges.findLast((range) => place(range.start) <= turn);
}

function drawing(state, ranges, choose) {
  const { nodes, moves, splits = [] } = state.ranges;
  const splitting = new Set(splits.map((split) => split.range));
  const isDense = ranges.length > SLICES_MAX;
  const step = (OUTER - INNER) / Math.max(nodes.length, 3);
  const track = (node) => {
    const outer = OUTER - nodes.findIndex((one) => one.id === node) * step;
    return [outer - step + Math.min(3, step / 5), outer];
  };
  const piece = (range, node, kind) => {
    const [inner, outer] = track(node);
    const [from, to] = extent(range);
    const pad = Math.min((to - from) / 8, 0.0018);
    return s("path", { class: kind, d: arc(inner, outer, from + pad, to - pad) });
  };
  const chosen = ranges.find((range) => range.id === state.chosen);
  const slice = (range, i) => {
    const coming = moves
      .filter((move) => move.range === range.id)
      .flatMap((move) => move.add)
      .filter((node) => !range.replicas.some((replica) => replica.node === node));
    const isCurrent = chosen ? chosen === range : i === 0;
    const turn = (event) => {
      const by = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 }[event.key];
      if (!by) return;
      event.preventDefault();
      const wheel = event.currentTarget.parentNode;
      choose(ranges[(i + by + ranges.length) % ranges.length].id);
      wheel.querySelector("[aria-pressed=true]").focus();
    };
    return s(
      "g",
      {
        key: range.id,
        role: "button",
        tabindex: isCurrent ? 0 : -1,
        "aria-label": describe(range),
        "aria-pressed": String(chosen === range),
        class: "slice",
        onclick: () => choose(range.id),
        onkeydown: turn,
        onfocus: () => choose(range.id),
      },
      s("path", { class: "hit", d: arc(INNER, OUTER + 4, ...extent(range)) }),
      range.replicas.map((replica) => piece(range, replica.node, kindOf(range, replica))),
      coming.map((node) => piece(range, node, "replica comes")),
    );
  };
  // The first slice takes the keyboard focus while none is chosen.
  const moving = new Set(moves.map((move) => move.range));
  const isDrawn = (range, i) => !isDense || i === 0 || range === chosen || moving.has(range.id);
  const others = ranges.filter((range, i) => !isDrawn(range, i));
  const click = (event) => choose(pointed(event, ranges)?.id ?? null);
  const crowd = () =>
    s(
      "g",
      { key: "all", class: "slice", onclick: click },
      s("path", { key: "all", class: "whole", d: arc(INNER, OUTER + 4, 0, 1) }),
      together(others, track),
    );
  /** A line across all circles, from `outer` inward. */
  const spoke = (kind, range, outer) => {
    const [from, to] = extent(range);
    const d = `M${point(outer, (from + to) / 2)}L${point(INNER, (from + to) / 2)}`;
    return s("path", { key: `${kind} ${range.id}`, class: kind, d });
  };
  const noun = ranges.length === 1 ? "range" : "ranges";
  const numbers = nodes.map((node) => {
    const [inner, outer] = track(node.id);
    return s(
      "text",
      { x: CENTER, y: CENTER - (inner + outer) / 2, class: node.answers ? null : "bad" },
      node.id,
    );
  });
  return s(
    "svg",
    {
      viewBox: "0 0 500 500",
      class: `wheel${chosen ? " chosen" : ""}`,
      role: "group",
      "aria-label": "Ranges on the hash ring",
    },
    isDense && crowd(),
    ranges.map((range, i) => isDrawn(range, i) && slice(range, i)),
    ranges.map((range) => splitting.has(range.id) && spoke("border", range, OUTER + 4)),
    isDense && chosen ? spoke("needle", chosen, OUTER + 9) : null,
    numbers,
    s(
      "text",
      { x: CENTER, y: CENTER - 8, class: "big" },
      chosen ? `Range ${chosen.id}` : ranges.length,
    ),
    s("text", { x: CENTER, y: CENTER + 18 }, chosen ? size(chosen.bytes) : noun),
  );
}

function card(range, nodes) {
  const zone = (id) => nodes.find((node) => node.id === id)?.zone;
  const replicas = range.replicas.map((replica) =>
    h(
      "li",
      null,
      `Node ${replica.node}`,
      zone(replica.node) && `, zone ${zone(replica.node)}`,
      replica.node === range.leader && h("b", null, " (leader)"),
      !replica.voter && " (learner)",
      replica.behind && h("span", { class: "bad" }, " (lagging)"),
    ),
  );
  return [
    h("h2", null, `Range ${range.id}`),
    h("p", { class: "code" }, `${range.start} – ${/^0+$/.test(range.end) ? "end" : range.end}`),
    h("ul", null, replicas),
    range.foreign_bytes > 0 &&
      h("p", { class: "note" }, `Rewriting ${size(range.foreign_bytes)} after a split.`),
    range.waits && h("p", { class: "note" }, `Waiting: ${range.waits}`),
    h("p", null, h("a", { href: `#/ranges/${range.id}` }, "View traffic and leadership")),
  ];
}

const legend = (nodes, ranges) => [
  h("h2", null, "Nodes"),
  h(
    "p",
    { class: "note" },
    "Each circle is a node, listed from the outside in. Segments are replicas; leaders are solid.",
  ),
  h(
    "ul",
    { class: "legend" },
    nodes.map((node) => {
      const held = ranges.filter((range) => range.replicas.some((one) => one.node === node.id));
      const led = ranges.filter((range) => range.leader === node.id);
      return h(
        "li",
        { key: node.id },
        h("b", null, `Node ${node.id}`),
        node.zone && `, zone ${node.zone}`,
        node.answers
          ? `: ${count(held.length, "replica")}, ${count(led.length, "leader")}`
          : h("span", { class: "bad" }, ": unreachable"),
      );
    }),
  ),
];

function move(one) {
  const parts = [
    one.add.length && `to node ${one.add.join(", ")}`,
    one.remove.length && `from node ${one.remove.join(", ")}`,
  ]
    .filter(Boolean)
    .join(", ");
  const sent = one.total_bytes ? ` ${size(one.sent_bytes)} of ${size(one.total_bytes)} sent.` : "";
  return h(
    "li",
    { key: one.range },
    `Range ${one.range} ${parts} (reason: ${one.cause}), running for `,
    `${span(Math.max(0, Date.now() - one.since_ms))}.${sent}`,
    one.total_bytes
      ? h("progress", {
          max: one.total_bytes,
          value: one.sent_bytes,
          "aria-label": `Move progress of range ${one.range}`,
        })
      : null,
  );
}

/** A heading and the first of `items`; nothing if there are none. */
const section = (title, items, describeItem) =>
  items.length > 0 && [
    h("h2", null, title),
    h(
      "ul",
      { class: "moves" },
      items.slice(0, LISTED_MAX).map((item) => h("li", null, describeItem(item))),
      items.length > LISTED_MAX && h("li", null, `and ${items.length - LISTED_MAX} more`),
    ),
  ];

/** The splits in progress, the reasons why ranges wait, and the rewrites after splits. */
function progress({ ranges, splits = [] }) {
  const waiting = ranges.filter((range) => range.waits);
  const reasons = new Map();
  for (const { id, waits } of waiting) {
    if (!reasons.has(waits)) reasons.set(waits, []);
    reasons.get(waits).push(id);
  }
  const rewritten = ranges.filter((range) => range.foreign_bytes > 0);
  const left = rewritten.reduce((sum, range) => sum + range.foreign_bytes, 0);
  const rewriting = `Rewriting ${count(rewritten.length, "range")}: ${size(left)} left.`;
  const split = ({ range, child, cause, since_ms }) =>
    `Range ${range}${child ? ` into ${range} and ${child}` : ""} (reason: ${cause}), ` +
    `${child ? "running" : "waiting"} for ${span(Math.max(0, Date.now() - since_ms))}.`;
  const wait = ([reason, [first, ...others]]) =>
    `Range ${first}${others.length ? ` and ${others.length} more` : ""}: ${reason}.`;
  return [
    section(`Splitting ${count(splits.length, "range")}`, splits, split),
    section(`${count(waiting.length, "range")} waiting`, [...reasons], wait),
    left > 0 && h("p", null, rewriting),
  ];
}

function page(state, draw) {
  const names = keyspaces(state.ranges.ranges);
  if (!names.includes(state.keyspace)) state.keyspace = names[0] ?? "";
  const ranges = state.ranges.ranges.filter((range) => range.keyspace === state.keyspace);
  const choose = (id) => {
    if (state.chosen === id) return;
    state.chosen = id;
    draw();
  };
  const chosen = ranges.find((range) => range.id === state.chosen);
  const { nodes, moves } = state.ranges;
  const pick = (event) => {
    Object.assign(state, { keyspace: event.target.value, chosen: null });
    draw();
  };
  return [
    h(
      "div",
      { class: "row" },
      h("h1", null, "Ring"),
      h(
        "label",
        null,
        "Keyspace ",
        h(
          "select",
          { onchange: pick },
          names.map((name) =>
            h("option", { key: name, value: name, selected: name === state.keyspace }, name),
          ),
        ),
      ),
    ),
    h(
      "div",
      { class: "halves" },
      h("div", null, drawing(state, ranges, choose)),
      h(
        "div",
        { class: "side" },
        chosen
          ? [
              card(chosen, nodes),
              h(
                "button",
                { type: "button", class: "quiet", onclick: () => choose(null) },
                "Show all ranges",
              ),
            ]
          : legend(nodes, ranges),
      ),
    ),
    moves.length
      ? [
          h("h2", null, `Moving ${count(moves.length, "range")}`),
          h("ul", { class: "moves" }, moves.map(move)),
        ]
      : null,
    progress(state.ranges),
    seen.events.length
      ? [
          h("h2", null, "Changes since you opened the console"),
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
