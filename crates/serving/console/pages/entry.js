// One key: its value, its past, and changes to it. A change is carried out only if the key still is
// as it was shown, so no change of another client is overwritten unseen.

import { ask, copier, h, show } from "./dom.js";
import { cluster, complaint, isPassing, isWithoutEffect } from "./data.js";
import { compare, count, hex, indent, size, span } from "./format.js";
import { bytesOf, encode, get, history, put, readable, remove, textOf, watch } from "./rest.js";

/** Longer values are shown up to here; the whole can be saved. */
const SHOWN_MAX = 64 * 1024;
/** Pause before a key that has changed is read again: it may change thousands of times a second. */
const REFRESH = 250;

function parses(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Whether text is a document in JSON. Single numbers and words are, too, but need no form. */
const isJson = (text) => /^\s*[[{]/.test(text ?? "") && parses(text);

/** The line ends of a text. Text fields have \n alone, so others are put back when it is saved. */
const lineEnd = (text) => (/\r\n/.test(text) && !/\r(?!\n)|(?<!\r)\n/.test(text) ? "\r\n" : "\n");

/** The text of a draft as it is written. */
const withEnds = ({ text, end }) => text.replace(/\r?\n/g, end);

const isLong = (entry) => entry.value.length > SHOWN_MAX;

/** The part of a value that is shown: as text, or as bytes if it is none. */
function beginning(value) {
  const part = value.subarray(0, SHOWN_MAX);
  return textOf(value) === null ? hex(part) : new TextDecoder().decode(part);
}

/** Says what became of a change that was answered with an error. */
function outcome(error, isNew) {
  if (error.status === 412) {
    const reason = isNew ? "This key already exists." : "Another client changed this key first.";
    return `${reason} Nothing was overwritten.`;
  }
  return isWithoutEffect(error)
    ? `Nothing was changed: ${error.message}`
    : `The outcome is unknown (${error.message}). Check the key before you retry.`;
}

/** Returns what a draft remembers of the entry that it replaces, if there is one. */
const base = (entry) => ({ revision: entry?.revision ?? null, tag: entry?.tag ?? null });

export class Entry {
  /** `changed` is called when the view has changed, and with a key when that may have. */
  constructor(root, changed) {
    Object.assign(this, { root, changed });
    this.leave();
  }

  /** Shows a key, and follows its changes. */
  open(keyspace, key) {
    if (this.key === key && this.keyspace === keyspace) return;
    this.leave();
    Object.assign(this, { keyspace, key, watcher: new AbortController() });
    this.load();
    const refresh = () => this.refresh();
    const begin = (error) => error || refresh();
    watch(keyspace, { key, keys_only: true }, refresh, this.watcher.signal, begin);
    this.clock = setInterval(() => {
      if (this.problem && isPassing(this.problem)) refresh();
      else if (this.found?.ttl_ms) this.draw();
    }, 1000);
  }

  leave() {
    this.watcher?.abort();
    clearInterval(this.clock);
    // Answers that arrive later belong to another visit.
    Object.assign(this, { visit: {}, turn: null, loading: null });
    Object.assign(this, { key: null, found: undefined, problem: null, said: "" });
    Object.assign(this, { draft: null, isNew: false, isBusy: false, form: null, past: null });
    this.draw();
  }

  /** Reads the key. A caller that asks while it is read again gets the later answer. */
  load() {
    this.turn = {};
    this.loading = this.read(this.turn);
    return this.loading;
  }

  async read(turn) {
    const { keyspace, key } = this;
    try {
      const found = await get(keyspace, key);
      const past = this.past && (await history(keyspace, key));
      if (turn !== this.turn) return this.loading;
      Object.assign(this, { found, past: this.past && past, at: Date.now(), problem: null });
    } catch (problem) {
      if (turn !== this.turn) return this.loading;
      this.problem = problem;
    }
    return this.draw();
  }

  /** Reads the key again, once for all changes that happen meanwhile. */
  async refresh() {
    if (this.isDue) return;
    this.isDue = true;
    await Promise.all([this.loading, new Promise((done) => setTimeout(done, REFRESH))]);
    this.isDue = false;
    if (this.key) this.load();
  }

  /** Whether another client has changed the key since its editing began. */
  hasConflict() {
    const { draft, found, isBusy, isNew } = this;
    return draft && !isNew && !isBusy && (found?.tag ?? null) !== draft.tag;
  }

  /** Begins a key that does not exist yet; `done` gets it when it is written. */
  create(keyspace, prefix, done) {
    this.leave();
    Object.assign(this, { keyspace, isNew: true, name: prefix, done });
    this.begin(null, "", "never");
    this.root.querySelector("input").focus();
  }

  edit() {
    const { found } = this;
    this.begin(found, textOf(found.value), found.ttl_ms || found.lease ? "keep" : "never");
    this.root.querySelector("textarea").focus();
  }

  begin(found, text, expiry) {
    this.draft = { ...base(found), text, end: lineEnd(text), expiry, seconds: 3600 };
    this.say("");
    this.changed();
  }

  async save() {
    const { draft, isNew } = this;
    const key = isNew ? encode(this.name) : this.key;
    if (!key) return this.say("The key must not be empty.");
    const { text } = draft;
    const ttl = { keep: null, never: 0, after: Number(draft.seconds) }[draft.expiry];
    const write = () => put(this.keyspace, key, withEnds(draft), draft.tag, ttl);
    return this.change(key, write, async (written) => {
      if (isNew) return this.done(key);
      // What was typed meanwhile is another change.
      if (draft.text === text) this.draft = null;
      else Object.assign(draft, base(written));
      await this.load();
      return this.say(`Saved at revision ${written.revision}.`);
    });
  }

  async drop() {
    const { keyspace, key, found } = this;
    const text = h(
      "p",
      null,
      "Delete ",
      h("code", null, readable(key)),
      "? Previous versions remain for as long as the keyspace retains history.",
    );
    if (!(await ask("Delete key", text, ["yes", "Delete", "danger"]))) return;
    await this.change(
      key,
      () => remove(keyspace, key, found.tag),
      () => this.load(),
    );
  }

  /**
   * Makes a change to a key and calls `then` with the answer, or says why it was not made. Another
   * key may be open by the time of the answer, and the user may be typing there.
   */
  async change(key, make, then) {
    if (this.isBusy) return;
    const { visit, isNew } = this;
    const isHere = () => visit === this.visit;
    this.isBusy = true;
    this.draw();
    try {
      const answer = await make();
      if (isHere()) await then(answer);
    } catch (error) {
      if (error.status === 412 && !isNew && isHere()) await this.load();
      const text = outcome(error, isNew);
      this.said = isHere() ? text : `${readable(key)}: ${text}`;
    }
    if (isHere()) this.isBusy = false;
    this.draw();
    this.changed(key);
  }

  say(text) {
    this.said = text;
    this.draw();
  }

  async look() {
    const { visit } = this;
    try {
      const past = this.past ? null : await history(this.keyspace, this.key);
      if (visit !== this.visit) return;
      this.past = past;
      this.draw();
    } catch (error) {
      if (visit === this.visit) this.say(error.message);
    }
  }

  draw() {
    const said = h("p", { role: "status", class: "said" }, this.said);
    const isOpen = this.key || this.isNew;
    show(this.root, isOpen ? this.page(said) : [said, h("p", { class: "empty" }, "Select a key.")]);
  }

  page(said) {
    const { found, draft, isNew, problem } = this;
    const title = isNew ? "New key" : readable(this.key);
    const back = () => {
      this.leave();
      this.changed();
    };
    const place = `#/keys/${encodeURIComponent(this.keyspace)}/`;
    return [
      h(
        "div",
        { class: "row" },
        h("a", { class: "back", href: place, onclick: back }, "‹ Keys"),
        h("h2", { class: isNew ? null : "code" }, title),
        isNew ? null : copier(textOf(bytesOf(this.key)) ?? title),
      ),
      said,
      problem ? complaint(problem, () => this.load()) : null,
      draft ? this.editor() : null,
      found === null && !draft ? h("p", { class: "empty" }, "This key does not exist.") : null,
      found && !draft ? this.value() : null,
      found !== undefined && !draft ? this.versions() : null,
    ];
  }

  value() {
    const { found } = this;
    const facts = [
      ["Revision", found.revision],
      ["Version", found.version],
      ["Size", size(found.value.length)],
      ["Create revision", found.create_revision],
      found.ttl_ms && ["Expires in", span(found.ttl_ms - (Date.now() - this.at))],
      found.lease && ["Lease", found.lease],
    ];
    const text = textOf(found.value);
    const forms = { text: text !== null && "Text", json: isJson(text) && "JSON", hex: "Hex" };
    const known = Object.keys(forms).filter((form) => forms[form]);
    const form = known.includes(this.form) ? this.form : forms.json ? "json" : known[0];
    const choose = (next) => () => {
      this.form = next;
      this.draw();
    };
    const choice = (one) =>
      h(
        "button",
        { key: one, type: "button", "aria-pressed": String(one === form), onclick: choose(one) },
        forms[one],
      );
    const isText = text !== null && !isLong(found);
    return [
      h(
        "dl",
        { class: "facts" },
        facts
          .filter(Boolean)
          .map(([name, fact]) => h("div", { key: name }, h("dt", null, name), h("dd", null, fact))),
      ),
      h(
        "div",
        { class: "row" },
        known.length > 1
          ? h("div", { class: "choice", role: "group", "aria-label": "Format" }, known.map(choice))
          : null,
        cluster.overview?.write ? this.changes(isText) : null,
        h(
          "button",
          { type: "button", class: "quiet", onclick: () => this.store() },
          "Download",
        ),
      ),
      h(
        "pre",
        { class: "value", tabindex: 0, role: "region", "aria-label": "Value" },
        this.shown(form, text),
      ),
      isLong(found)
        ? h("p", { class: "note" }, `Showing ${size(SHOWN_MAX)} of ${size(found.value.length)}.`)
        : null,
    ];
  }

  changes(isText) {
    const [edit, drop] = [() => this.edit(), () => this.drop()];
    return [
      isText ? h("button", { key: "edit", type: "button", onclick: edit }, "Edit") : null,
      h("button", { key: "drop", type: "button", class: "danger", onclick: drop }, "Delete"),
    ];
  }

  shown(form, text) {
    const { found } = this;
    if (form === "hex") return hex(found.value.subarray(0, SHOWN_MAX));
    if (isLong(found)) return beginning(found.value);
    return form === "json" ? indent(text) : text;
  }

  /** Saves the exact bytes of the value. */
  store() {
    const url = URL.createObjectURL(new Blob([this.found.value]));
    const name = readable(this.key).split("/").pop() || "value";
    h("a", { href: url, download: name }).click();
    setTimeout(() => URL.revokeObjectURL(url), 1000);
  }

  editor() {
    const { draft, found, isNew } = this;
    const other = this.hasConflict();
    const save = (event) => {
      event.preventDefault();
      this.save();
    };
    const cancel = () => {
      if (isNew) this.leave();
      this.draft = null;
      this.say("");
      this.changed();
    };
    const wasJson = found && isJson(textOf(found.value));
    const isMixed = draft.end === "\n" && /\r/.test(found ? (textOf(found.value) ?? "") : "");
    return h(
      "form",
      { key: "editor", onsubmit: save },
      isNew ? [h("label", { for: "key" }, "Key"), this.field("key", "input", "name", this)] : null,
      other ? this.conflict() : null,
      h("label", { for: "value" }, "Value"),
      this.field("value", "textarea", "text", draft),
      wasJson && !parses(draft.text)
        ? h("p", { class: "note" }, "This value is no longer valid JSON.")
        : null,
      isMixed ? h("p", { class: "note" }, "Mixed line endings will be saved as LF.") : null,
      this.expiry(),
      h(
        "div",
        { class: "row end" },
        h("button", { type: "button", class: "quiet", onclick: cancel }, "Cancel"),
        h(
          "button",
          { type: "submit", class: "main", disabled: other || this.isBusy },
          isNew ? "Create" : "Save",
        ),
      ),
    );
  }

  /** A field for the text `name` of `target`, which stays while the page is drawn anew. */
  field(id, tag, name, target) {
    const props = { id, key: id, own: true, autocomplete: "off", spellcheck: "false" };
    const field = h(tag, tag === "textarea" ? { ...props, rows: 14 } : props);
    field.value = target[name];
    field.oninput = () => {
      (name === "text" ? this.draft : target)[name] = field.value;
      this.draw();
    };
    return field;
  }

  expiry() {
    const { draft, isNew } = this;
    const set = (name) => (event) => {
      draft[name] = event.target.value;
      this.draw();
    };
    const ways = { keep: isNew ? null : "unchanged", never: "never", after: "after" };
    const option = ([way, text]) =>
      h("option", { key: way, value: way, selected: way === draft.expiry }, text);
    return h(
      "div",
      { class: "row expiry" },
      h(
        "label",
        null,
        "Expires ",
        h(
          "select",
          { onchange: set("expiry") },
          Object.entries(ways)
            .filter(([, text]) => text)
            .map(option),
        ),
      ),
      draft.expiry === "after"
        ? h(
            "label",
            null,
            h("input", {
              type: "number",
              min: 1,
              required: true,
              value: draft.seconds,
              class: "short",
              oninput: set("seconds"),
            }),
            " seconds",
          )
        : null,
    );
  }

  /** Shows what another client has written, beside what is being edited. */
  conflict() {
    const { draft, found } = this;
    const theirs = found ? textOf(found.value) : null;
    const take = (text) => () => {
      this.draft = { ...draft, ...base(found), text };
      this.root.querySelector("textarea").value = text;
      this.say("");
    };
    const isText = theirs !== null && !isLong(found);
    // As after a change whose outcome was unknown.
    const isOwn = theirs === withEnds(draft);
    const changed = isOwn ? "This value is already saved." : "Another client has changed this key.";
    return h(
      "div",
      { class: "conflict", role: "alert" },
      h(
        "p",
        null,
        h("strong", null, found ? changed : "This key was deleted."),
        ` You started editing at revision ${draft.revision ?? "–"}`,
        found ? `; the current revision is ${found.revision}.` : ".",
        " Lines marked − are the stored value; lines marked + are your edit.",
      ),
      difference(found ? beginning(found.value) : "", draft.text),
      h(
        "div",
        { class: "row" },
        isText ? h("button", { type: "button", onclick: take(theirs) }, "Use stored value") : null,
        h("button", { type: "button", onclick: take(draft.text) }, "Keep my version"),
      ),
    );
  }

  versions() {
    const { past } = this;
    const button = h(
      "button",
      {
        type: "button",
        class: "quiet",
        "aria-expanded": String(Boolean(past)),
        onclick: () => this.look(),
      },
      "History",
    );
    if (!past) return button;
    const text = (one) => (one && !one.deleted ? beginning(one.value) : "");
    const version = (one, i) => {
      // Nothing is known of what came before the oldest one, unless the key began with it.
      const before = past.versions[i + 1] ?? (past.complete ? null : one);
      // Compared when it is opened: fifty long ones would take seconds.
      const compared = ({ target }) => {
        if (target.childElementCount < 2) target.append(difference(text(before), text(one)));
      };
      const what = one.deleted ? "deleted" : size(one.value.length);
      return h(
        "li",
        { key: one.revision },
        h(
          "details",
          { own: true, ontoggle: compared },
          h("summary", null, `Revision ${one.revision}: ${what}`),
        ),
      );
    };
    const number = count(past.versions.length, "version");
    return [
      button,
      h("ol", { class: "versions" }, past.versions.map(version)),
      h("p", { class: "note" }, past.complete ? `${number}, full history` : `${number} available`),
    ];
  }
}

function difference(before, after) {
  const kinds = { "-": "gone", "+": "come", " ": null };
  const runs = [];
  for (const [sign, line] of compare(before, after)) {
    if (runs.at(-1)?.sign !== sign) runs.push({ sign, text: "" });
    runs.at(-1).text += `${sign === "-" ? "−" : sign} ${line}\n`;
  }
  return h(
    "pre",
    { class: "difference", tabindex: 0, role: "region", "aria-label": "Diff" },
    runs.map(({ sign, text }) => h("span", { class: kinds[sign] }, text)),
  );
}
