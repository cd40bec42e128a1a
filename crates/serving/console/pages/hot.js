// The keys with the most calls, and what helps them.

import { h, show, table } from "./dom.js";
import { follow } from "./data.js";
import { brief, number } from "./format.js";
import { keyOf, readable } from "./rest.js";

const HELP = {
  linearizable: "Use lease or follower reads, which do not contact a quorum for every read.",
  increments: "Shard the counter across several keys, and sum them when reading.",
  other: "Split the data across several keys, or cache it in the clients.",
};

export function open(root) {
  return follow("/console/api/hot-keys", (found) => show(root, page(found)));
}

function row(key) {
  const name = readable(keyOf(key));
  const place = `#/keys/${encodeURIComponent(key.keyspace)}/${keyOf(key)}`;
  return {
    key: `${key.range} ${keyOf(key)} ${key.key_bytes}`,
    cells: [
      key.is_cut
        ? `${name}… (${number(key.key_bytes)} bytes)`
        : h("a", { href: place, class: "code" }, name),
      key.keyspace,
      brief(key.reads_per_s),
      brief(key.writes_per_s),
      h(
        "span",
        { class: "share" },
        h("meter", {
          min: 0,
          max: 100,
          value: key.share_percent,
          "aria-label": "Share of the requests to its range",
        }),
        ` ${key.share_percent}%`,
      ),
      h("a", { href: `#/ranges/${key.range}` }, key.range),
      HELP[key.mostly],
    ],
  };
}

const page = ({ keys, withheld, missing }) => [
  h("h1", null, "Hot keys"),
  h(
    "p",
    { class: "note" },
    "The most requested keys in the last 10 seconds, across all nodes. ",
    "One request in 64 is sampled, so a key appears at about 25 requests per second.",
  ),
  keys.length
    ? table(
        "Hot keys",
        ["Key", "Keyspace", ["Reads/s"], ["Writes/s"], "Share of range", "Range", "Suggestion"],
        keys.map(row),
      )
    : h("p", { class: "empty" }, "No hot keys."),
  missing.length
    ? h("p", { class: "note" }, `No data from node ${missing.join(", ")}.`)
    : null,
  withheld.length
    ? h("p", { class: "note" }, `Hidden keyspaces (their own admins only): ${withheld.join(", ")}.`)
    : null,
];
