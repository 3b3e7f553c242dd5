// Helpers of all pages: building elements, formatting, and polling.
"use strict";
const LONG_PREFIX = 6;  // A common key prefix of at least this many characters is shown only once.
const FETCH_TIMEOUT_MS = 10000;
// A reply takes seconds if other processes hang. Meanwhile, a trivial request checks the page's own controller.
const PROBE_PERIOD_MS = 1000, PROBE_TIMEOUT_MS = 2000;
const LONG_KEY = 64, KEY_HEAD = 24, KEY_TAIL = 16;  // A longer key is shown with this many characters of its two ends.
const KEY_DIFFERENCE = 8;  // This many characters are shown from where such a key differs from its neighbour.
const byId = id => document.getElementById(id);

// Escapes a character as the command line does. Above ASCII, "\xNN" would stand for a byte instead.
function escaped(char) {
  const code = char.codePointAt(0), [letter, digits] = code > 0xffff ? ["U", 8] : code > 0x7f ? ["u", 4] : ["x", 2];
  return `\\${letter}${code.toString(16).padStart(digits, "0")}`;
}
const visible = text => text.replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escaped);

// A key arrives as text with escape sequences (`key_text` in document.py). Each counts as one character.
const characters = key => key.match(/\\x[0-9a-f]{2}|\\u[0-9a-f]{4}|\\U[0-9a-f]{8}|\\\\|./gsu) ?? [];

// Formats a key. White space at its ends is escaped. A long key keeps its ends, and the places where it differs from its neighbours.
function keyLabel(key, ...neighbours) {
  const [all, ...others] = [key, ...neighbours].map(text => characters(text.replace(/^\s|\s$/g, escaped)));
  if (all.length <= LONG_KEY) return all.join("");
  const differences = others.map(other => [...all, null].findIndex((char, at) => char !== other[at])).filter(at => at >= KEY_HEAD);
  const isShown = at => at < KEY_HEAD || at >= all.length - KEY_TAIL
    || differences.some(first => at >= first - KEY_TAIL && at < first + KEY_DIFFERENCE);
  return all.map((char, at) => isShown(at) ? char : isShown(at - 1) ? "…" : "").join("");
}

// `content` is a text, an element, or a list of them. Keys are untrusted input, so text never becomes HTML.
function element(tag, content = [], cls = "") {
  const node = document.createElement(tag);
  node.append(...[content].flat().map(part => part instanceof Node ? part : visible(`${part}`)));
  if (cls) node.className = cls;
  return node;
}

// The servers' messages have commands and options in backticks. Those in a quoted key must stay, so a message that may
// quote one is searched only for commands.
const CODE = /`([^`]+)`/, COMMAND = /`(shardkv [^`]+)`/;
const withCode = (text, pattern = CODE) => text.split(pattern).map((part, at) => at % 2 ? element("code", part) : part);

// Changes only what differs, so that the focus, a selection, a tooltip or an animation survives an update.
function update(parent, children) {
  const old = [...parent.childNodes];
  children.forEach((child, at) => {
    const node = old[at];
    if (!node) parent.append(child);
    else if (node.isEqualNode(child)) return;
    else if (node.nodeName !== child.nodeName || child instanceof Text) node.replaceWith(child);
    else {
      for (const name of node.getAttributeNames()) if (!child.hasAttribute(name)) node.removeAttribute(name);
      for (const {name, value} of child.attributes) node.setAttribute(name, value);
      update(node, [...child.childNodes]);
    }
  });
  for (const extra of old.slice(children.length)) extra.remove();
}
const setText = (id, text) => update(byId(id), [document.createTextNode(visible(text))]);
const setMessage = (id, text) => update(byId(id), [element("span", withCode(text))]);

function scaled(number, units) {
  if (number === undefined || number === null) return "–";
  for (const unit of units) {
    if (number < 999.5 || unit === units.at(-1)) return `${unit !== units[0] && number < 99.95 ? number.toFixed(1) : Math.round(number)}${unit}`;
    number /= 1000;
  }
}
const size = bytes => scaled(bytes, [" B", " kB", " MB", " GB", " TB", " PB"]);
const short = number => scaled(number, ["", "k", "M", "G", "T"]);
// Formats a figure. "≤" marks one that is rounded up, "~" an estimate, "+" a lower bound, and a dash an unknown one.
function measured(format, number, {is_rounded: isRounded, estimated, partial, unknown}) {
  if (unknown || number === undefined || number === null) return "–";
  const sign = isRounded && number && !partial ? "≤" : estimated || (isRounded && number) ? "~" : "";
  return `${sign}${format(number)}${partial ? "+" : ""}`;
}
const count = number => number === undefined || number === null ? "–" : Math.round(number).toLocaleString("en");
const ms = time => time === null ? "–" : `${time < 100 ? time.toFixed(1) : count(time)} ms`;
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
// A time in UTC and with its zone, so that it can be pasted into options such as `--at`.
const clock = time => new Date(time).toISOString().replace(/\.\d+/, "");
const describeRange = (start, end) => `from ${keyLabel(start, end) || "the first key"} to ${keyLabel(end, start) || "the last key"}`;

function commonPrefix(keys) {
  let length = keys.length > 1 ? keys[0].length : 0;
  for (const key of keys) while (!key.startsWith(keys[0].slice(0, length))) length--;
  // The prefix must not end inside an escape sequence.
  const prefix = characters(keys[0] ?? "").filter(char => (length -= char.length) >= 0).join("");
  return visible(prefix).length >= LONG_PREFIX ? prefix : "";
}
// Labels the boundary at which a range begins. `prefix` is the common prefix of all boundaries.
const boundaryLabel = (key, prefix) => key ? (prefix && "…") + keyLabel(key.slice(prefix.length)) : "first key";

async function fetchJson(path, timeoutMs = FETCH_TIMEOUT_MS) {
  const request = new AbortController(), silent = new Error("the controller that serves this page does not reply");
  const deadline = setTimeout(() => request.abort(new Error(`no reply within ${timeoutMs / 1000} s`)), timeoutMs);
  // A browser rejects a path that is relative to a page whose address has a login. `location` omits the login.
  const send = (to, options) => fetch(new URL(to, location.href), options);
  const probes = setInterval(() => send("./", {method: "HEAD", signal: AbortSignal.timeout(PROBE_TIMEOUT_MS)})
    .catch(() => request.abort(silent)), PROBE_PERIOD_MS);
  try {
    const response = await send(path, {signal: request.signal});
    clearInterval(probes);
    const body = await response.json();
    if (!response.ok && !body.outage) throw new Error(body.error || response.statusText);
    return body;
  } catch (error) {
    throw request.signal.reason ?? (error instanceof TypeError ? silent : error);
  } finally {
    clearTimeout(deadline);
    clearInterval(probes);
  }
}

async function poll(path, periodMs, onData, onError) {
  try {
    onData(await fetchJson(path));
  } catch (error) {
    onError(error);
  }
  setTimeout(poll, periodMs, path, periodMs, onData, onError);
}
