// Keys as a tree by `/`. Only what is open is asked for, so a keyspace may hold any number of them.

import { h, show } from "./dom.js";
import { cluster, complaint, isPassing, onOverview } from "./data.js";
import { count } from "./format.js";
import { encode, keyFrom, list, readable, watch } from "./rest.js";
import { Entry } from "./entry.js";

/** Pause after the last key stroke before keys are searched for. */
const TYPING = 250;
/** Pause before folders with changes are listed again. */
const REFRESH = 1000;
const CHANGES_MAX = 50;
/** Folders with fewer keys need no count. */
const COUNTED_MIN = 20;

const folder = (prefix) => ({ prefix, isOpen: false, folders: [], entries: [], pages: 0 });

class Keys {
  constructor(root, parts) {
    Object.assign(this, { search: "", changes: [], stale: [], names: [], current: null });
    // Each part is drawn for itself, so that none disturbs what is typed in another.
    const part = (name) => h("div", { class: name });
    this.parts = {
      controls: part("row"),
      tree: part("tree"),
      entry: part("entry"),
      feed: part(""),
    };
    this.split = h("div", null, this.parts.tree, this.parts.entry);
    root.replaceChildren(this.parts.controls, this.split, this.parts.feed);
    this.entry = new Entry(this.parts.entry, (key) => (key ? this.refresh(key, 0) : this.draw()));
    this.move(parts);
    this.end = onOverview((overview) => {
      this.names = overview.keyspaces.map((one) => one.name);
      // The node answers again, or another one leads by now.
      const missed = this.broken().filter((at) => isPassing(at.error) && !at.isAsked);
      missed.forEach((at) => this.load(at, at.page));
      // A key may be open before it is known whether changes are allowed.
      if (this.write !== overview.write) this.entry.draw();
      this.write = overview.write;
      this.draw();
    });
  }

  close() {
    this.isOver = true;
    clearTimeout(this.typing);
    this.end();
    this.entry.leave();
    this.live?.abort();
  }

  /** Follows the address: a keyspace, and a key in it. */
  move([keyspace, ...key]) {
    const name = decodeURIComponent(keyspace || "default");
    if (name !== this.keyspace) {
      this.keyspace = name;
      this.begin(this.search);
    }
    this.key = keyFrom(key.join("/")) || null;
    if (this.key) this.entry.open(this.keyspace, this.key);
    else if (!this.entry.isNew) this.entry.leave();
    this.draw();
  }

  address(key = "") {
    return `#/keys/${encodeURIComponent(this.keyspace)}/${key}`;
  }

  /** Begins a new tree, of the keys that begin with `search`. */
  begin(search) {
    Object.assign(this, { search, changes: [] });
    this.tree = folder(encode(search));
    this.load(this.tree);
    if (this.live) this.follow(true);
  }

  /** Lists a folder: its first page, or the next one. */
  async load(at, page) {
    Object.assign(at, { isOpen: true, isAsked: true, page });
    try {
      const found = await list(this.keyspace, at.prefix, { page });
      // Two clicks ask for the same page twice.
      if (page && page !== at.next) return;
      const known = new Map(at.folders.map((one) => [one.prefix, one]));
      const folders = found.folders.map((prefix) => known.get(prefix) ?? folder(prefix));
      at.folders = page ? [...at.folders, ...folders] : folders;
      at.entries = page ? [...at.entries, ...found.entries] : found.entries;
      Object.assign(at, { next: found.next, pages: page ? at.pages + 1 : 1, error: null });
    } catch (error) {
      at.error = error;
    } finally {
      at.isAsked = false;
    }
    this.draw();
  }

  /** Returns the open folders that could not be listed. */
  broken(at = this.tree) {
    return [
      ...(at.error && at.isOpen ? [at] : []),
      ...at.folders.flatMap((one) => this.broken(one)),
    ];
  }

  /** Lists the open folders above `key` again, together with those of other changes meanwhile. */
  async refresh(key, pause = REFRESH) {
    this.stale.push(key);
    if (this.stale.length > 1) return;
    await new Promise((done) => setTimeout(done, pause));
    const keys = this.stale.splice(0);
    const above = (at) =>
      at.isOpen && keys.some((one) => one.startsWith(at.prefix))
        ? [at, ...at.folders.flatMap(above)]
        : [];
    // What was loaded page by page stays as it is.
    above(this.tree).forEach((at) => at.pages < 2 && this.load(at));
  }

  /** Follows the changes of all keys that are searched for, or ends that. */
  follow(isWanted) {
    this.live?.abort();
    this.live = isWanted ? new AbortController() : null;
    if (isWanted) {
      const query = { prefix: encode(this.search), keys_only: true };
      const take = (kind, { key, revision }) => {
        this.changes.unshift({ kind, key, revision });
        this.changes.length = Math.min(this.changes.length, CHANGES_MAX);
        this.refresh(key);
      };
      const begin = (error) => {
        this.lost = error;
        // Any open folder may have changed between its listing and the start of the watch.
        const open = (at) => [at, ...at.folders.filter((one) => one.isOpen).flatMap(open)];
        open(this.tree).forEach((at) => this.refresh(at.prefix));
      };
      watch(this.keyspace, query, take, this.live.signal, begin);
    }
    this.draw();
  }

  /** The visible rows from top to bottom: folders first, then keys. */
  rows(at = this.tree, level = 1) {
    // Up to the last slash. What follows may be text although the whole key is none.
    const above = /^(.*%2F)?/.exec(at.prefix)[0].length;
    const label = (key) => readable(key.slice(above)) || "(key equal to this prefix)";
    const rows = at.folders.flatMap((one) => [
      { id: `folder ${one.prefix}`, level, label: label(one.prefix), folder: one },
      ...(one.isOpen ? this.rows(one, level + 1) : []),
    ]);
    for (const { key } of at.entries)
      rows.push({ id: `key ${key}`, level, label: label(key), key });
    if (at.next) rows.push({ id: `more ${at.prefix}`, level, label: "Show more", more: at });
    return rows;
  }

  choose(row) {
    this.current = row.id;
    if (row.more) this.load(row.more, row.more.next);
    else if (row.key) location.hash = this.address(row.key);
    else if (row.folder.isOpen) row.folder.isOpen = false;
    else this.load(row.folder);
    this.draw();
  }

  /** Moves through the tree by keyboard, as in other trees. */
  steer(event, rows) {
    const at = Math.max(
      0,
      rows.findIndex((row) => row.id === this.current),
    );
    const row = rows[at];
    const isOpen = row.folder?.isOpen;
    const parent = () => rows.findLastIndex((one, i) => i < at && one.level < row.level);
    const folds = { ArrowRight: row.folder && !isOpen, ArrowLeft: isOpen, Enter: true, " ": true };
    const next = {
      ArrowDown: () => at + 1,
      ArrowUp: () => at - 1,
      ArrowRight: () => (isOpen ? at + 1 : at),
      ArrowLeft: () => parent(),
      Home: () => 0,
      End: () => rows.length - 1,
    }[event.key];
    if (folds[event.key]) this.choose(row);
    else if (next) this.current = rows[next()]?.id ?? row.id;
    else return;
    event.preventDefault();
    this.draw();
    this.parts.tree.querySelector("[tabindex='0']").focus();
  }

  item(row, isCurrent) {
    const { folder: one, more, level } = row;
    return h(
      "li",
      {
        key: row.id,
        role: "treeitem",
        "aria-level": level,
        "aria-expanded": one ? String(one.isOpen) : null,
        "aria-selected": String(Boolean(row.key) && row.key === this.key),
        tabindex: isCurrent ? 0 : -1,
        class: `level${Math.min(level, 9)}${more ? " more" : ""}`,
        onclick: () => this.choose(row),
      },
      one ? h("span", { class: "fold", "aria-hidden": "true" }, one.isOpen ? "▾" : "▸") : null,
      row.label,
    );
  }

  draw() {
    if (this.isOver) return;
    this.split.className = this.key || this.entry.isNew ? "split chosen" : "split";
    show(this.parts.controls, this.controls());
    show(this.parts.tree, this.listing());
    show(this.parts.feed, this.live ? this.feed() : null);
  }

  controls() {
    const type = (event) => {
      clearTimeout(this.typing);
      this.typing = setTimeout(() => this.begin(event.target.value), TYPING);
    };
    const pick = (event) => (location.hash = `#/keys/${encodeURIComponent(event.target.value)}/`);
    const option = (name) =>
      h("option", { key: name, value: name, selected: name === this.keyspace }, name);
    const create = () => {
      if (this.key) location.hash = this.address();
      this.key = null;
      this.entry.create(this.keyspace, this.search, (key) => (location.hash = this.address(key)));
    };
    return [
      h("h1", null, "Keys"),
      h("label", null, "Keyspace ", h("select", { onchange: pick }, this.names.map(option))),
      h(
        "label",
        null,
        "Key prefix ",
        h("input", { type: "search", oninput: type, spellcheck: "false" }),
      ),
      h(
        "label",
        null,
        h("input", { type: "checkbox", onchange: (event) => this.follow(event.target.checked) }),
        " Watch for changes",
      ),
      cluster.overview?.write ? h("button", { type: "button", onclick: create }, "New key") : null,
    ];
  }

  listing() {
    const { folders, entries, next, pages } = this.tree;
    const rows = this.rows();
    const current = rows.some((row) => row.id === this.current) ? this.current : rows[0]?.id;
    const none = !pages
      ? "Loading…"
      : this.search
        ? "No keys match this prefix."
        : "This keyspace is empty.";
    const counted = `${count(folders.length, "group")}, ${count(entries.length, "key")}`;
    return [
      this.broken().map((at) => complaint(at.error, () => this.load(at, at.page))),
      rows.length
        ? h(
            "ul",
            { role: "tree", "aria-label": "Keys", onkeydown: (event) => this.steer(event, rows) },
            rows.map((row) => this.item(row, row.id === current)),
          )
        : null,
      rows.length || this.tree.error ? null : h("p", { class: "empty" }, none),
      folders.length + entries.length > COUNTED_MIN
        ? h("p", { class: "note" }, counted, next ? " loaded so far" : null)
        : null,
    ];
  }

  feed() {
    const change = ({ kind, key, revision }) =>
      h(
        "li",
        { key: `${revision} ${key}` },
        h("time", null, revision),
        `${kind} `,
        h("a", { href: this.address(key), class: "code" }, readable(key)),
      );
    return [
      h("h2", null, "Changes"),
      this.lost ? complaint(this.lost, () => this.follow(true)) : null,
      this.changes.length
        ? h("ol", { class: "events" }, this.changes.map(change))
        : h("p", { class: "empty" }, "No changes yet."),
    ];
  }
}

let page = null;

export function open(root, parts) {
  page = new Keys(root, parts);
  return () => page.close();
}

export const move = (parts) => page.move(parts);
