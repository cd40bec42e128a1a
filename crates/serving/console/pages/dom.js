// Elements without markup: text stays text, whatever it contains.

const SVG = "http://www.w3.org/2000/svg";
// Symbols, because a form answers `form.key` with its field of that name.
const [KEY, OWN] = [Symbol("key"), Symbol("own")];
const EVENTS = [
  "onclick",
  "oninput",
  "onchange",
  "onkeydown",
  "onsubmit",
  "onpointermove",
  "onpointerleave",
  "onfocus",
];

function build(element, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name === "key") element[KEY] = value;
    else if (name === "own") element[OWN] = value;
    else if (name.startsWith("on")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(
    ...children.flat(3).filter((child) => child !== null && child !== undefined && child !== false),
  );
  return element;
}

/** An element. `key` names it among its siblings; `own` makes `show` leave its inside alone. */
export const h = (name, props, ...children) => build(document.createElement(name), props, children);

/** An element of a drawing. */
export const s = (name, props, ...children) =>
  build(document.createElementNS(SVG, name), props, children);

/** Makes `children` the content of `parent`. What is there already stays, with its focus. */
export function show(parent, ...children) {
  const fresh = document.createDocumentFragment();
  build(fresh, null, children);
  fill(parent, [...fresh.childNodes]);
}

function fill(parent, wanted) {
  const named = new Map();
  for (const child of parent.childNodes) if (child[KEY] !== undefined) named.set(child[KEY], child);
  let next = parent.firstChild;
  for (const fresh of wanted) {
    const old = fresh[KEY] === undefined ? next : named.get(fresh[KEY]);
    const isSame = old && old.nodeName === fresh.nodeName && old[KEY] === fresh[KEY];
    if (!isSame) {
      parent.insertBefore(fresh, next);
      continue;
    }
    // Another one of the same name is another element.
    named.delete(fresh[KEY]);
    if (old === next) next = next.nextSibling;
    else parent.insertBefore(old, next);
    update(old, fresh);
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

function update(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  if (old[OWN]) return;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const event of EVENTS) if (old[event] !== fresh[event]) old[event] = fresh[event];
  // Options that move from one list to another change what is selected there.
  const selected = fresh.nodeName === "SELECT" && fresh.value;
  fill(old, [...fresh.childNodes]);
  if (selected !== false && old.value !== selected) old.value = selected;
}

/** A table; `heads` are texts, or `[text, "number"]` for columns of numbers. */
export function table(name, heads, rows) {
  const cell = (tag, content, i) => {
    const isNumber = Array.isArray(heads[i]);
    return h(
      tag,
      { class: isNumber ? "number" : null, scope: tag === "th" ? "col" : null },
      content,
    );
  };
  const texts = heads.map((head) => (Array.isArray(head) ? head[0] : head));
  return h(
    "div",
    { class: "scroll", tabindex: 0, role: "region", "aria-label": name },
    h(
      "table",
      null,
      h(
        "thead",
        null,
        h(
          "tr",
          null,
          texts.map((text, i) => cell("th", text, i)),
        ),
      ),
      h(
        "tbody",
        null,
        rows.map(({ key, cells, ...props }) =>
          h(
            "tr",
            { key, ...props },
            cells.map((content, i) => cell("td", content, i)),
          ),
        ),
      ),
    ),
  );
}

/** A button that copies `text`; none where the browser forbids it, as over a plain connection. */
export function copier(text, label = "Copy") {
  if (!navigator.clipboard) return null;
  const key = `copy ${text}`;
  const button = h("button", { type: "button", class: "quiet", own: true, key }, label);
  button.onclick = async () => {
    await navigator.clipboard
      .writeText(text)
      .then(
        () => "Copied",
        () => "Copy failed",
      )
      .then((done) => (button.textContent = done));
    setTimeout(() => (button.textContent = label), 1500);
  };
  return button;
}

/**
 * Asks for a choice in a dialog. Returns the value of the button that was pressed, or "", also if
 * the page that asks is left.
 */
export function ask(title, content, ...buttons) {
  const cancel = () => dialog.close("");
  const dialog = h(
    "dialog",
    { "aria-label": title },
    h(
      "form",
      { method: "dialog" },
      h("h2", null, title),
      content,
      h(
        "div",
        { class: "row end" },
        // The first button that submits is pressed by Enter in a field.
        h("button", { type: "button", class: "quiet", onclick: cancel }, "Cancel"),
        buttons.map(([value, text, kind]) => h("button", { value, class: kind }, text)),
      ),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  window.addEventListener("hashchange", cancel);
  return new Promise((done) => {
    dialog.onclose = () => {
      window.removeEventListener("hashchange", cancel);
      dialog.remove();
      done(dialog.returnValue);
    };
  });
}
