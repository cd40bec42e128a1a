// The calls on each range over the last hour, reads and writes apart, and who leads what.

import { ask, h, show, table } from "./dom.js";
import { complaint, follow, isAboutCaller, isWithoutEffect, request } from "./data.js";
import { brief, count, size } from "./format.js";
import { keyspaces, note } from "./ring.js";

const MINUTES = 60;
const ROWS_MAX = 100;
/** Row labels that fit beside a heat map. */
const LABELS_MAX = 12;
/** The heat map is fetched less often than the rest: its columns are minutes. */
const HEAT_PERIOD = 15_000;

export function open(root, parts) {
  const state = {
    keyspace: "",
    chosen: parts[0] ? Number(parts[0]) : null,
    sort: "place",
    all: false,
    ranges: null,
    heat: {},
    cell: null,
    said: "",
    refused: null,
  };
  const draw = () => {
    if (!state.ranges) return;
    show(root, page(state, draw));
    root.querySelectorAll("canvas").forEach((canvas) => paint(canvas, state));
  };
  const take = (ranges) => {
    note(ranges);
    state.ranges = ranges;
    if (ranges.heat) state.heat = ranges.heat;
    draw();
  };
  const ends = [
    follow("/console/api/ranges", take),
    follow("/console/api/ranges?heat", take, undefined, HEAT_PERIOD),
  ];
  window.addEventListener("resize", draw);
  return () => {
    ends.forEach((end) => end());
    window.removeEventListener("resize", draw);
  };
}

/** The ranges that are shown, in the order of the ring. */
const shown = (state) =>
  state.ranges.ranges.filter((range) => !state.keyspace || range.keyspace === state.keyspace);

/** Calls per second of a range: one for each minute, and those of now. */
const cells = (state, range, kind) => [
  ...(state.heat[range.id]?.[kind] ?? Array(MINUTES).fill(0)),
  range[`${kind}_per_s`],
];

function paint(canvas, state) {
  const ranges = shown(state);
  const kind = canvas.dataset.kind;
  const scale = window.devicePixelRatio || 1;
  const [width, height] = [canvas.clientWidth * scale, canvas.clientHeight * scale];
  // Ranges that share a row of pixels show the busiest of them, and do not add up to a darker one.
  const all = Array(Math.min(ranges.length, Math.max(1, Math.floor(height))));
  const rowOf = (i) => Math.floor((i * all.length) / ranges.length);
  ranges.forEach((range, i) => {
    const others = all[rowOf(i)];
    all[rowOf(i)] = cells(state, range, kind).map((calls, j) => Math.max(calls, others?.[j] ?? 0));
  });
  const most = all.flat().reduce((a, b) => Math.max(a, b), 10);
  Object.assign(canvas, { width, height });
  const context = canvas.getContext("2d");
  context.fillStyle = getComputedStyle(canvas).color;
  const [x, y] = [width / (MINUTES + 1), height / Math.max(1, all.length)];
  const gap = y > 5 * scale ? Math.round(scale) : 0;
  const edge = (i, step) => Math.round(i * step);
  all.forEach((row, i) =>
    row.forEach((calls, j) => {
      // The root keeps a busy range apart from the others, and these visible.
      context.globalAlpha = 0.05 + 0.95 * Math.sqrt(calls / most);
      context.fillRect(
        edge(j, x),
        edge(i, y),
        edge(j + 1, x) - edge(j, x) - gap,
        Math.max(1, edge(i + 1, y) - edge(i, y) - gap),
      );
    }),
  );
  const row = ranges.findIndex((range) => range.id === (state.cell?.range ?? state.chosen));
  if (row < 0) return;
  context.globalAlpha = 1;
  context.strokeStyle = getComputedStyle(canvas.parentNode).color;
  context.lineWidth = scale;
  const column = state.cell?.kind === kind ? state.cell.column : null;
  context.strokeRect(
    column === null ? 0.5 : Math.round(column * x) - 0.5,
    Math.round(rowOf(row) * y) + 0.5,
    column === null ? width - 1 : Math.ceil(x) + 1,
    Math.max(2, Math.ceil(y) - 1),
  );
}

/** The labels of the rows. Of many ranges, those at even distances are labelled. */
function labels(ranges) {
  const length = Math.min(ranges.length, LABELS_MAX);
  const label = (_, i) => {
    const range = ranges[Math.floor(((i + 0.5) * ranges.length) / length)];
    return h("span", null, `${range.id} ${range.keyspace}`);
  };
  return h("div", { class: "labels", "aria-hidden": true }, Array.from({ length }, label));
}

/** One heat map; the pointer and the arrow keys move over its cells. */
function map(state, kind, draw) {
  const ranges = shown(state);
  const busy = [...ranges].sort((a, b) => b[`${kind}_per_s`] - a[`${kind}_per_s`])[0];
  const look = (column, row) => {
    const range = ranges[Math.min(Math.max(row, 0), ranges.length - 1)];
    state.cell = range && { kind, range: range.id, column: Math.min(Math.max(column, 0), MINUTES) };
    draw();
  };
  const over = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    look(
      Math.floor(((event.clientX - box.left) / box.width) * (MINUTES + 1)),
      Math.floor(((event.clientY - box.top) / box.height) * ranges.length),
    );
  };
  const steer = (event) => {
    const { column, range } = state.cell?.kind === kind ? state.cell : { column: MINUTES };
    const row = Math.max(
      0,
      ranges.findIndex((one) => one.id === range),
    );
    const [x, y] = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[
      event.key
    ] ?? [0, 0];
    if (x || y) look(column + x, row + y);
    else if (event.key === "Enter") choose(state, range, draw);
    else return;
    event.preventDefault();
  };
  const name =
    `${kind} by range and minute; currently busiest: ` +
    `${busy ? `range ${busy.id} with ${brief(busy[`${kind}_per_s`])} per second` : "none"}`;
  return h(
    "figure",
    { class: "heat" },
    h("figcaption", null, kind === "reads" ? "Reads by range" : "Writes by range"),
    labels(ranges),
    h("canvas", {
      "data-kind": kind,
      role: "img",
      tabindex: 0,
      "aria-label": name,
      class: ranges.length > 40 ? "tall" : null,
      onpointermove: over,
      onkeydown: steer,
      onclick: () => choose(state, state.cell?.range, draw),
      onpointerleave: () => {
        state.cell = null;
        draw();
      },
    }),
    h(
      "div",
      { class: "axis", "aria-hidden": true },
      h("span", null, "1 hour ago"),
      h("span", null, "now"),
    ),
  );
}

function choose(state, range, draw) {
  state.chosen = state.chosen === range ? null : range;
  draw();
}

/** Says what the cell under the pointer stands for. */
function reading(state) {
  const { cell } = state;
  const range = cell && state.ranges.ranges.find((one) => one.id === cell.range);
  if (!range) return "Hover over a cell or use the arrow keys to see its request rate.";
  const calls = cells(state, range, cell.kind)[cell.column];
  const ago = MINUTES - cell.column;
  return (
    `Range ${range.id} (${range.keyspace}), ${ago ? `${count(ago, "minute")} ago` : "now"}: ` +
    `${brief(calls)} ${cell.kind} per second`
  );
}

async function handOver(state, range, draw) {
  const voters = range.replicas.filter((one) => one.voter && one.node !== range.leader);
  const buttons = voters.map((one) => [`${one.node}`, `Node ${one.node}`, "main"]);
  const text = `Current leader: node ${range.leader ?? "–"}. Requests will pause briefly.`;
  const node = await ask(`New leader for range ${range.id}`, h("p", null, text), ...buttons);
  if (node) await give(state, range.id, Number(node), draw);
}

async function give(state, range, node, draw) {
  Object.assign(state, { said: "", refused: null });
  try {
    const body = JSON.stringify({ range, node });
    const headers = { "content-type": "application/json" };
    const answer = await request("/console/api/leader", { method: "POST", headers, body });
    state.said = `Node ${(await answer.json()).leader} is now the leader of range ${range}.`;
  } catch (error) {
    if (isAboutCaller(error)) {
      state.refused = () => complaint(error, () => give(state, range, node, draw));
    } else if (isWithoutEffect(error)) {
      state.said = `Could not transfer leadership of range ${range}: ${error.message}`;
    } else {
      state.said = `Leadership transfer of range ${range} has an unknown outcome: ${error.message}`;
    }
  }
  draw();
}

const ORDERS = {
  place: ["Ring position", () => 0],
  writes: ["Writes", (a, b) => b.writes_per_s - a.writes_per_s],
  reads: ["Reads", (a, b) => b.reads_per_s - a.reads_per_s],
  size: ["Size", (a, b) => b.bytes - a.bytes],
};

function list(state, draw) {
  const ranges = shown(state).sort(ORDERS[state.sort][1]);
  const chosen = ranges.filter((range) => range.id === state.chosen);
  const others = ranges.filter((range) => range.id !== state.chosen);
  const visible = [...chosen, ...others].slice(0, state.all ? undefined : ROWS_MAX);
  const heads = ["Range", "Keyspace", "Leader", "Replicas", ["Size"], ["Reads/s"], ["Writes/s"]];
  const rows = visible.map((range) => ({
    key: range.id,
    class: range.id === state.chosen ? "chosen" : null,
    cells: [
      range.id,
      range.keyspace,
      range.leader ? `Node ${range.leader}` : h("span", { class: "bad" }, "none"),
      range.replicas.map((one, i) => [
        i ? ", " : "",
        one.behind
          ? h("span", { class: "bad", title: "lagging" }, `${one.node} lagging`)
          : one.node,
      ]),
      size(range.bytes),
      brief(range.reads_per_s),
      brief(range.writes_per_s),
      state.ranges.write
        ? h(
            "button",
            {
              type: "button",
              class: "quiet",
              "aria-label": `Transfer leadership of range ${range.id}`,
              onclick: () => handOver(state, range, draw),
            },
            "Transfer",
          )
        : null,
    ].filter((cell) => cell !== null),
  }));
  const more = () => {
    state.all = true;
    draw();
  };
  return [
    table("Ranges", state.ranges.write ? [...heads, "Leadership"] : heads, rows),
    visible.length < ranges.length
      ? h("button", { type: "button", onclick: more }, `Show all ${ranges.length}`)
      : null,
  ];
}

function page(state, draw) {
  const select = (name, options, value, take) =>
    h(
      "label",
      null,
      `${name} `,
      h(
        "select",
        {
          onchange: (event) => {
            take(event.target.value);
            draw();
          },
        },
        options.map(([key, text]) =>
          h("option", { key, value: key, selected: key === value }, text),
        ),
      ),
    );
  const names = keyspaces(state.ranges.ranges).map((name) => [name, name]);
  return [
    h(
      "div",
      { class: "row" },
      h("h1", null, "Ranges"),
      select(
        "Keyspace",
        [["", "All"], ...names],
        state.keyspace,
        (name) => (state.keyspace = name),
      ),
      select(
        "Sort by",
        Object.entries(ORDERS).map(([key, [text]]) => [key, text]),
        state.sort,
        (sort) => (state.sort = sort),
      ),
    ),
    h("div", { class: "halves" }, map(state, "reads", draw), map(state, "writes", draw)),
    h("p", { class: "note" }, reading(state)),
    h("p", { role: "status" }, state.said),
    state.refused?.(),
    list(state, draw),
  ];
}
