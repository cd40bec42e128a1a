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

/** Changes since the console was opened. */
const seen = { leaders: new Map(), replicas: new Map(), events: [] };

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

/** Notes leaderships and replicas that have moved. */
export function note({ ranges }) {
  const tell = (text) => {
    seen.events.unshift([clock(), text]);
    seen.events.length = Math.min(seen.events.length, EVENTS_MAX);
  };
  for (const range of ranges) {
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

function drawing(state, ranges, choose) {
  const { nodes, moves } = state.ranges;
  const step = (OUTER - INNER) / Math.max(nodes.length, 3);
  const track = (node) => {
    const outer = OUTER - nodes.findIndex((one) => one.id === node) * step;
    return [outer - step + Math.min(3, step / 5), outer];
  };
  const piece = (range, node, kind) => {
    const [inner, outer] = track(node);
    const [from, to] = [place(range.start), place(range.end) || 1];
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
      const all = event.currentTarget.parentNode.querySelectorAll("[role=button]");
      const next = (i + by + ranges.length) % ranges.length;
      choose(ranges[next].id);
      all[next].focus();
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
      s("path", {
        class: "hit",
        d: arc(INNER, OUTER + 4, place(range.start), place(range.end) || 1),
      }),
      range.replicas.map((replica) =>
        piece(
          range,
          replica.node,
          [
            "replica",
            replica.node === range.leader && "leads",
            !replica.voter && "learns",
            replica.behind && "behind",
          ]
            .filter(Boolean)
            .join(" "),
        ),
      ),
      coming.map((node) => piece(range, node, "replica comes")),
    );
  };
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
    ranges.map(slice),
    numbers,
    s(
      "text",
      { x: CENTER, y: CENTER - 8, class: "big" },
      chosen ? `Range ${chosen.id}` : ranges.length,
    ),
    s("text", { x: CENTER, y: CENTER + 18 }, chosen ? size(chosen.bytes) : "ranges"),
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
