// The resources that each keyspace uses, and how long it waits for them. The busiest comes first.

import { h, table } from "./dom.js";
import { size } from "./format.js";

/** A wait for CPU time or memory is highlighted above this share of the time, as in the alert. */
const WAIT_WARNING_PERCENT = 50;
/** The figure, name and format of each resource, and the least value that fills its bar. */
const RESOURCES = [
  ["cpu_millicores", "CPU cores", (millicores) => (millicores / 1000).toFixed(2), 1000],
  ["memory_bytes", "Memory", size, 64 * 2 ** 20],
  ["retained_bytes", "Retained", size, 2 ** 30],
];

const wait = (percent, isIntended) =>
  h(
    "span",
    { class: percent > WAIT_WARNING_PERCENT && !isIntended ? "bad" : null },
    `${percent}%`,
  );

export function usage({ loads, keyspaces, nodes }) {
  if (!loads) return null;
  const value = (name, figure) => loads.keyspaces[name]?.[figure] ?? 0;
  // In steps of the displayed precision, so that idle keyspaces keep their order.
  const rank = (name) => Math.round(value(name, "cpu_millicores") / 10);
  // The empty name has the work that belongs to no keyspace.
  const names = [...keyspaces.map(({ name }) => name), ""].sort((a, b) => rank(b) - rank(a));
  const columns = RESOURCES.map(([figure, label, format, least]) => {
    const max = Math.max(least, ...names.map((name) => value(name, figure)));
    return (name) => [
      `${format(value(name, figure))} `,
      h("meter", { min: 0, max, value: value(name, figure), "aria-label": label }),
    ];
  });
  const rows = names.map((name) => ({
    key: `/${name}`,
    cells: [
      name || h("span", { class: "empty" }, "(no keyspace)"),
      ...columns.map((cell) => cell(name)),
      wait(value(name, "cpu_wait_percent")),
      wait(value(name, "memory_wait_percent")),
      wait(value(name, "rate_wait_percent"), true),
    ],
  }));
  const heads = [
    "Keyspace",
    ...RESOURCES.map(([, label]) => [label]),
    ["Waiting for CPU"],
    ["Waiting for memory"],
    ["Waiting for rate limit"],
  ];
  const missing = loads.missing_nodes;
  return [
    h("h2", null, "Resource usage"),
    missing.length < nodes.length ? table("Resource usage", heads, rows) : null,
    h(
      "p",
      { class: "note" },
      "CPU time is the sum of all nodes. Each other figure is the highest of any node.",
      missing.length ? ` No data from node ${missing.join(", ")}.` : null,
    ),
  ];
}
