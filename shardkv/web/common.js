// Helpers of all pages: building elements, formatting, and polling.
"use strict";
const LONG_PREFIX = 6;  // A common key prefix of at least this many characters is shown only once.
const FETCH_TIMEOUT_MS = 10000;
const byId = id => document.getElementById(id);

// Escapes invisible and bidirectional control characters, as the command line does.
const visible = text => text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, char => {
  const code = char.codePointAt(0).toString(16);
  return code.length > 4 ? "\\U" + code.padStart(8, "0") : code.length > 2 ? "\\u" + code.padStart(4, "0") : "\\x" + code.padStart(2, "0");
});

// `content` is a text, an element, or a list of them. Keys are untrusted input, so text never becomes HTML.
function element(tag, content = [], cls = "") {
  const node = document.createElement(tag);
  node.append(...[content].flat().map(part => part instanceof Node ? part : visible(`${part}`)));
  if (cls) node.className = cls;
  return node;
}

// Replaces only the children that differ, so that a selection, a tooltip or an animation survives an update.
function update(parent, children) {
  const old = [...parent.childNodes];
  children.forEach((child, at) => {
    if (!old[at]) parent.append(child);
    else if (old[at].isEqualNode(child)) return;
    else if (child.childNodes.length && old[at].cloneNode().isEqualNode(child.cloneNode())) update(old[at], [...child.childNodes]);
    else old[at].replaceWith(child);
  });
  for (const extra of old.slice(children.length)) extra.remove();
}
const setText = (id, text) => update(byId(id), [document.createTextNode(visible(text))]);

function scaled(number, units) {
  if (number === undefined || number === null) return "–";
  for (const unit of units) {
    if (number < 999.5 || unit === units.at(-1)) return `${unit !== units[0] && number < 99.95 ? number.toFixed(1) : Math.round(number)}${unit}`;
    number /= 1000;
  }
}
const size = bytes => scaled(bytes, [" B", " kB", " MB", " GB", " TB", " PB"]);
const short = number => scaled(number, ["", "k", "M", "G", "T"]);
// Formats a key count or a size. "~" marks an estimate, "+" a lower bound, and a dash an unknown figure.
const measured = (format, number, {estimated, partial, unknown}) =>
  unknown || number === undefined ? "–" : `${estimated ? "~" : ""}${format(number)}${partial ? "+" : ""}`;
const count = number => number === undefined || number === null ? "–" : Math.round(number).toLocaleString("en");
const ms = time => time === null ? "–" : `${time < 100 ? time.toFixed(1) : count(time)} ms`;
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
// A time in UTC and with its zone, so that it can be pasted into options such as `--at`.
const clock = time => new Date(time).toISOString().replace(/\.\d+/, "");
const describeRange = (start, end) => `from ${start || "the first key"} to ${end || "the last key"}`;

function commonPrefix(keys) {
  let length = keys.length > 1 ? keys[0].length : 0;
  for (const key of keys) while (!key.startsWith(keys[0].slice(0, length))) length--;
  const prefix = length ? keys[0].slice(0, length) : "";
  return visible(prefix).length >= LONG_PREFIX ? prefix : "";
}
// Labels the boundary at which a range begins. `prefix` is the common prefix of all boundaries.
const boundaryLabel = (key, prefix) => key ? (prefix && "…") + key.slice(prefix.length) : "first key";

async function fetchJson(path, timeoutMs = FETCH_TIMEOUT_MS) {
  const response = await fetch(path, {signal: AbortSignal.timeout(timeoutMs)}), body = await response.json();
  if (!response.ok && !body.outage) throw new Error(body.error || response.statusText);
  return body;
}

async function poll(path, periodMs, onData, onError) {
  try {
    onData(await fetchJson(path));
  } catch (error) {
    onError(error);
  }
  setTimeout(poll, periodMs, path, periodMs, onData, onError);
}
