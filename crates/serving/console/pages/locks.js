// The locks with their holders, their waiters, and the time they last without their holder.

import { h, show, table } from "./dom.js";
import { complaint, onOverview } from "./data.js";
import { brief, span } from "./format.js";
import { encode, leases, locks, readable } from "./rest.js";

const PERIOD = 2000;
const TYPING = 250;

export function open(root, parts) {
  const state = {
    keyspace: decodeURIComponent(parts[0] ?? "default"),
    prefix: "",
    names: [],
    locks: null,
    leases: null,
    error: null,
    at: 0,
  };
  let [timer, turn, isOver] = [0, null, false];
  const draw = () => !isOver && show(root, page(state, soon));
  async function ask() {
    clearTimeout(timer);
    if (isOver) return;
    const own = (turn = {});
    if (!document.hidden) {
      const asked = [locks(state.keyspace, encode(state.prefix)), leases(state.keyspace)];
      const [found, granted] = await Promise.allSettled(asked);
      // Other ones are wanted by now.
      if (own !== turn) return;
      const error = found.reason ?? granted.reason ?? null;
      Object.assign(state, { locks: found.value, leases: granted.value, error, at: Date.now() });
      draw();
    }
    timer = setTimeout(ask, PERIOD);
  }
  const soon = () => {
    turn = null;
    clearTimeout(timer);
    timer = setTimeout(ask, TYPING);
  };
  const end = onOverview((overview) => {
    state.names = overview.keyspaces.map((one) => one.name);
    draw();
  });
  ask();
  return () => {
    isOver = true;
    clearTimeout(timer);
    end();
  };
}

/** The time that is left now, of what was left when it was asked for. */
const left = (state, ms) => span(Math.max(0, ms - (Date.now() - state.at)));

const lockRows = (state) =>
  state.locks.found.map((lock) => ({
    key: lock.name,
    cells: [
      h("span", { class: "code" }, readable(lock.name)),
      lock.held ? readable(lock.holder) || "–" : "not held",
      lock.held ? lock.fencing_token : "–",
      brief(lock.waiters),
      lock.held ? left(state, lock.ttl_ms) : "–",
    ],
  }));

const leaseRows = (state) =>
  state.leases.found.map((one) => ({
    key: one.lease,
    cells: [
      h("span", { class: "code" }, one.lease),
      left(state, one.ttl_ms),
      span(one.granted_ttl_ms),
    ],
  }));

function page(state, soon) {
  const { error } = state;
  const type = (event) => {
    state.prefix = event.target.value;
    soon();
  };
  const pick = (event) => {
    Object.assign(state, { keyspace: event.target.value, locks: null, leases: null });
    soon();
  };
  return [
    h(
      "div",
      { class: "row" },
      h("h1", null, "Locks and leases"),
      h(
        "label",
        null,
        "Keyspace ",
        h(
          "select",
          { onchange: pick },
          state.names.map((name) =>
            h("option", { key: name, value: name, selected: name === state.keyspace }, name),
          ),
        ),
      ),
      h("label", null, "Name prefix ", h("input", { type: "search", oninput: type })),
    ),
    error ? complaint(error, soon) : null,
    state.locks
      ? [
          h("h2", null, "Locks"),
          state.locks.found.length
            ? table(
                "Locks",
                ["Lock", "Holder", ["Fencing token"], ["Waiters"], ["Expires in"]],
                lockRows(state),
              )
            : h("p", { class: "empty" }, "No locks are held."),
          state.locks.more ? h("p", { class: "note" }, "Enter a prefix to see more locks.") : null,
        ]
      : null,
    state.leases
      ? [
          h("h2", null, "Leases"),
          state.leases.found.length
            ? table("Leases", ["Lease", ["Expires in"], ["Granted TTL"]], leaseRows(state))
            : h("p", { class: "empty" }, "No active leases."),
          state.leases.more ? h("p", { class: "note" }, "More leases exist than are shown.") : null,
        ]
      : null,
  ];
}
