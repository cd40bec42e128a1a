// The sync time of each node, the round trips between the nodes, and what is slow.

import { h, table } from "./dom.js";
import { micros } from "./format.js";

/**
 * @typedef {object} NodeLatencies
 * @property {number} id
 * @property {number | null} sync_us
 * @property {Record<string, number>} round_trips_us
 * @property {string} obstacle
 */

/**
 * @param {{ latencies?: { slow: string[], nodes: NodeLatencies[] } }} overview
 * @returns {(HTMLElement | HTMLElement[])[] | null}
 */
export function latencies(overview) {
  const { slow = [], nodes = [] } = overview.latencies ?? {};
  if (!nodes.length) return null;
  const trips = nodes.map(({ id }) => [`Round trip to ${id}`]);
  const heads = ["Node", ["Sync"], ...trips, "Obstacle to leading"];
  const rows = nodes.map((node) => ({
    key: node.id,
    cells: [
      node.id,
      micros(node.sync_us),
      ...nodes.map(({ id }) => micros(node.round_trips_us[id])),
      node.obstacle || "–",
    ],
  }));
  return [
    h("h2", null, "Disks and links"),
    slow.map((text) => h("p", { key: text }, `${text[0].toUpperCase()}${text.slice(1)}.`)),
    table("Disks and links", heads, rows),
  ];
}
