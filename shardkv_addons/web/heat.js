// The heat map page. It polls /api/heat, and draws two pixels, one above the other, for each key range and period.
"use strict";
const PERIOD_MS = 5000, HINT = "Point at the heat map to read the load of a key range.";
const LABEL_PIXELS = 260;  // The window has at least this width for each label of a time.
// A busy range is not an unhealthy one, so the scale avoids the colours of health. It runs from dark to light.
const BLUES = ["#10142b", "#18235a", "#203388", "#2a47b3", "#3561d6", "#4682ea", "#62a5f5", "#8cc6fa", "#c0e3fd", "#f4fbff"];
const UNKNOWN_COLOUR = "#8a8a8a";
let data = {rows: [], columns: []}, pointed = null, failure = "";

function draw(reply) {
  data = reply;
  setFailure("");
  const hasData = data.columns.length > 0;
  for (const id of ["picture", "scale", "prefix", "since"]) byId(id).hidden = !hasData;
  if (!hasData) {
    setText("caption", "No load has been measured yet. The heat map appears with the next reports of the groups, within 10 seconds.");
    return;
  }
  const canvas = byId("heat"), rows = data.rows.length, max = Math.max(1e-9, ...data.columns.flatMap(column => column.work));
  canvas.width = data.columns.length;
  canvas.height = 2 * rows;
  // The highest load has the most contrast with the page.
  const colours = matchMedia("(prefers-color-scheme: dark)").matches ? BLUES : BLUES.toReversed();
  update(byId("colours"), colours.map(colour => {
    const node = element("i");
    node.style.background = colour;
    return node;
  }));
  const pen = canvas.getContext("2d");
  data.columns.forEach((column, x) => column.work.forEach((work, y) => {
    pen.fillStyle = colours[Math.ceil(Math.sqrt(work / max) * (colours.length - 1))];
    pen.fillRect(x, 2 * (rows - 1 - y), 1, 2);
    if (!column.unknown_rows.includes(y)) return;
    pen.fillStyle = UNKNOWN_COLOUR;
    pen.fillRect(x, 2 * (rows - 1 - y), 1, work ? 1 : 2);  // The load of the row's other shards stays visible.
  }));
  const prefix = commonPrefix(data.rows.slice(1));
  byId("prefix").hidden = !prefix;
  setText("prefix", `… stands for ${keyLabel(prefix)}`);
  setText("since", `This history begins at ${clock(data.columns[0].at_ms)}.`);
  update(byId("keys"), data.rows.toReversed().map(key => {
    const line = element("div", element("span", boundaryLabel(key, prefix)));  // It stands at the lower edge of its row.
    line.title = visible(key);
    return line;
  }));
  // Each label stands at the left edge of the column whose period begins then.
  const columns = data.columns.length, stride = Math.ceil(columns / Math.max(1, Math.floor(innerWidth / LABEL_PIXELS))), labels = [];
  for (let at = 0; at < columns; at += stride) {
    const width = Math.min(stride, columns - at), label = element("span", width < stride ? "" : clock(data.columns[at].at_ms));
    label.style.flexGrow = width;
    labels.push(label);
  }
  update(byId("times"), labels);
  setText("most", `${count(max)} units of work per second`);
  showPointed();
}

function setFailure(text) {
  failure = text;
  byId("picture").classList.toggle("stale", Boolean(text));
  showPointed();
}

function describeWork(column, y) {
  const work = `${count(column.work[y])} units of work per second`;
  if (!column.unknown_rows.includes(y)) return work;
  return `${column.work[y] ? `at least ${work}` : "unknown"}, because a group has not reported`;
}

function showPointed() {
  if (failure) return setMessage("caption", failure);
  const column = pointed && data.columns[pointed.x], {y} = pointed || {};
  setText("caption", column && y in data.rows
    ? `${clock(column.at_ms)}, ${describeRange(data.rows[y], data.rows[y + 1] ?? "")}: ${describeWork(column, y)}`
    : HINT);
}

function point(event) {
  const canvas = event.target, box = canvas.getBoundingClientRect();
  pointed = {
    x: Math.floor((event.clientX - box.left) / box.width * canvas.width),
    y: data.rows.length - 1 - Math.floor((event.clientY - box.top) / box.height * data.rows.length),
  };
  showPointed();
}

for (const kind of ["pointermove", "pointerdown"]) byId("heat").addEventListener(kind, point);
poll("api/heat", PERIOD_MS, draw, error => setFailure(`Cannot get the load: ${error.message}. Retrying every ${PERIOD_MS / 1000} seconds.`));
