// Keys, locks and leases, by the REST API.
//
// A key is kept as it stands in an address: percent-encoded bytes. So every key can be named, also
// one that is no text.

import { isPassing, request } from "./data.js";

const UNRESERVED = /[A-Za-z0-9\-_.!~*'()]/;

const percent = (bytes) =>
  [...bytes]
    .map((byte) => {
      const character = String.fromCharCode(byte);
      return UNRESERVED.test(character)
        ? character
        : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
    })
    .join("");

const fromBase64 = (code) => Uint8Array.from(atob(code), (character) => character.charCodeAt(0));

/** Encodes a text. */
export const encode = (text) => percent(new TextEncoder().encode(text));

/** Returns the bytes of a key. */
export function bytesOf(key) {
  const bytes = [];
  for (let at = 0; at < key.length; at += 1) {
    if (key[at] === "%") {
      bytes.push(parseInt(key.slice(at + 1, at + 3), 16));
      at += 2;
    } else {
      bytes.push(key.charCodeAt(at));
    }
  }
  return Uint8Array.from(bytes);
}

/** Returns the key in an address that a person may have typed, with plain slashes for example. */
export const keyFrom = (address) => percent(bytesOf(address));

/** Returns bytes as text, or `null` if they are none. */
export function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

const escapes = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const byteCode = (code) => `\\x${code.toString(16).padStart(2, "0")}`;

/** Returns a key for people, on one line, as the command line shows it. */
export function readable(key) {
  const text = textOf(bytesOf(key));
  if (text === null) {
    return [...bytesOf(key)]
      .map((byte) =>
        byte > 31 && byte < 127 && byte !== 92 ? String.fromCharCode(byte) : byteCode(byte),
      )
      .join("");
  }
  return text.replace(
    /[\\\p{Cc}\p{Cf}]/gu,
    (character) =>
      escapes[character] ?? [...new TextEncoder().encode(character)].map(byteCode).join(""),
  );
}

/** Returns the bytes in the field `name` of an answer: text, or base64 if they are none. */
function field(object, name) {
  const code = object[`${name}_base64`];
  return code === undefined ? new TextEncoder().encode(object[name] ?? "") : fromBase64(code);
}

/** Returns the key that an answer names, as it stands in an address. */
export const keyOf = (object, name = "key") => percent(field(object, name));

function entryOf(object, ttl = null) {
  const value = object.deleted ? null : field(object, "value");
  return { ...object, key: keyOf(object), value, ttl_ms: ttl };
}

/** An address: what `query` names is percent-encoded already, unlike the keyspace. */
function at(path, keyspace, query = {}) {
  const all = Object.entries({ keyspace: encodeURIComponent(keyspace), ...query });
  const given = all.filter(([, value]) => value !== undefined && value !== null);
  return `${path}?${given.map(([name, value]) => `${name}=${value}`).join("&")}`;
}

/** Keys that browsers or proxies change or reject in a path, however they are encoded. */
const NORMALIZED = /^\/|\/\/|(^|\/)\.\.?(\/|$)|\0/;

/** Returns the address of a key. */
function place(key, keyspace, query = {}) {
  return NORMALIZED.test(String.fromCharCode(...bytesOf(key)))
    ? at("/v1/keys/-", keyspace, { key, ...query })
    : at(`/v1/keys/${key}`, keyspace, query);
}

const read = async (...asked) => (await request(...asked)).json();

/** Lists what is directly below `prefix`: `{ folders, entries, next }`. */
export async function list(keyspace, prefix, { page, limit = 200 } = {}) {
  const query = { prefix, delimiter: "%2F", keys_only: true, limit, page };
  const answer = await read(at("/v1/keys", keyspace, query));
  const others = (answer.prefixes_base64 ?? []).map((code) => percent(fromBase64(code)));
  const entries = answer.entries.map((one) => ({ key: keyOf(one), revision: one.revision }));
  return { folders: [...answer.prefixes.map(encode), ...others], entries, next: answer.next };
}

/**
 * Returns the entity tag of an answer about `revision`. A proxy that compresses may have made the
 * tag weak, extended it, or removed it.
 */
function tagOf(answer, revision) {
  const [, tag] = /"(\d+(?:-\d+\.[0-9a-f]+)?)/.exec(answer.headers.get("etag") ?? "") ?? [];
  return `"${tag ?? revision}"`;
}

/** Reads a key with its `tag`; `null` if it does not exist. */
export async function get(keyspace, key) {
  try {
    const headers = { accept: "application/json" };
    const answer = await request(place(key, keyspace), { headers });
    const ttl = answer.headers.get("holdfast-ttl-ms");
    const entry = entryOf(await answer.json(), ttl && Number(ttl));
    return { ...entry, tag: tagOf(answer, entry.revision) };
  } catch (error) {
    if (error.status === 404 && error.problem.code !== "UnknownKeyspace") return null;
    throw error;
  }
}

const condition = (tag) => (tag === null ? { "if-none-match": "*" } : { "if-match": tag });

/**
 * Writes a key if it still has this `tag`; `null` = if it does not exist. It expires after `ttl`
 * seconds; 0 = never, `null` = as before.
 */
export async function put(keyspace, key, value, tag, ttl) {
  const headers = { "content-type": "application/octet-stream", ...condition(tag) };
  const query = ttl === null ? { keep_ttl: true } : { ttl: ttl ? `${ttl}s` : null };
  const options = { method: "PUT", headers, body: value };
  const answer = await request(place(key, keyspace, query), options);
  const { revision } = await answer.json();
  return { revision, tag: tagOf(answer, revision) };
}

/** Deletes a key if it still has this `tag`. */
export const remove = (keyspace, key, tag) =>
  read(place(key, keyspace), { method: "DELETE", headers: condition(tag) });

/** Returns the versions of a key, the newest first, and whether they go back to its creation. */
export async function history(keyspace, key, limit = 50) {
  const { versions, complete } = await read(at("/v1/history", keyspace, { key, limit }));
  return { versions: versions.map((one) => entryOf(one)), complete };
}

const CHANGES = ["put", "delete", "expire"];

/**
 * Calls `take(kind, entry)` for each change of a `key` or below a `prefix` until `signal` ends it,
 * `begin(error)` when the stream breaks, and `begin(null)` when it begins or goes on. While the page is hidden there is no
 * connection, since a browser has only a few for all its pages; nothing is missed for that.
 */
export async function watch(keyspace, query, take, signal, begin) {
  let [last, isBroken] = [null, false];
  while (!signal.aborted) {
    const shown = new AbortController();
    const hide = () => document.hidden && shown.abort();
    document.addEventListener("visibilitychange", hide);
    try {
      await visible();
      const headers = { accept: "text/event-stream", ...(last && { "last-event-id": last }) };
      const options = { headers, signal: AbortSignal.any([signal, shown.signal]) };
      const answer = await request(at("/v1/watch", keyspace, query), options);
      if (!last || isBroken) begin(null);
      isBroken = false;
      for await (const event of events(answer.body)) {
        if (signal.aborted) break;
        last = event.id ?? last;
        if (CHANGES.includes(event.kind)) take(event.kind, entryOf(JSON.parse(event.data)));
        // Changes are missing: only the present state tells what they were.
        else if (event.kind !== "progress") begin(null);
      }
    } catch (error) {
      isBroken = !signal.aborted && !shown.signal.aborted;
      if (isBroken) begin(error);
      // The place to go on from is not accepted any more.
      if (!isPassing(error)) last = null;
    }
    document.removeEventListener("visibilitychange", hide);
    await new Promise((done) => setTimeout(done, 1000));
  }
}

const visible = () =>
  document.hidden &&
  new Promise((done) => document.addEventListener("visibilitychange", done, { once: true }));

/** Parses server-sent events. */
async function* events(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let [text, event] = ["", { kind: "message", data: "" }];
  for (;;) {
    const { value: part, done } = await reader.read();
    if (done) return;
    const lines = (text + part).split("\n");
    text = lines.pop();
    for (const line of lines) {
      const [, name, value] = /^([^:]*):? ?(.*)$/.exec(line);
      if (name === "event") event.kind = value;
      else if (name === "data") event.data += value;
      else if (name === "id") event.id = value;
      else if (line === "") {
        if (event.data) yield event;
        event = { kind: "message", data: "" };
      }
    }
  }
}

/** Returns the locks whose names begin with `prefix`, and whether there are more. */
export async function locks(keyspace, prefix) {
  const { locks: found, next } = await read(at("/v1/locks", keyspace, { prefix, limit: 500 }));
  const describe = (one) => ({ ...one, name: keyOf(one, "name"), holder: keyOf(one, "holder") });
  return { found: found.map(describe), more: Boolean(next) };
}

/** Returns the leases of a keyspace, and whether there are more. */
export async function leases(keyspace) {
  const { leases: found, next } = await read(at("/v1/leases", keyspace, { limit: 500 }));
  return { found, more: Boolean(next) };
}
