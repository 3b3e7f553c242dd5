// Line charts of the cluster's history, in SVG. A point is [seconds, reads, writes, read_ms, write_ms].
"use strict";
const MARGIN = {left: 46, right: 8, top: 8, bottom: 20};
const CLOCK_PIXELS = 160;  // No other label of the time axis lies this near to a timestamp at its end.
const CHARTS = [
  {id: "load", columns: {reads: 1, writes: 2}, format: count, minTop: 4, pointedX: null},
  {id: "latency", columns: {reads: 3, writes: 4}, format: ms, minTop: 1, pointedX: null},
];

function shape(tag, attributes, text) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  if (text !== undefined) node.textContent = text;
  return node;
}

// Returns up to five round values, from 0 to at least `max`.
function ticks(max) {
  const unit = 10 ** Math.floor(Math.log10(max / 4));
  const step = unit * [1, 2, 5, 10].find(factor => factor * unit * 4 >= max);
  return Array.from({length: Math.ceil(max / step) + 1}, (_, at) => at * step);
}
const tickLabel = value => value.toLocaleString("en", {notation: value < 1e4 ? "standard" : "compact"}).replace("K", "k");

// The first point after a gap in the history has no values, so it interrupts the line.
function linePath(points, column, x, y) {
  let path = "", previous = null;
  for (const point of points) {
    if (point[column] !== null) {
      const at = `${x(point[0]).toFixed(1)} ${y(point[column]).toFixed(1)}`;
      path += previous ? `L${at}` : `M${at}h.1`;  // "h" shows a single point.
    }
    previous = point[column] === null ? null : point;
  }
  return path;
}

// The right end is now. The time axis grows by whole minutes, until it covers the whole history.
function drawChart(chart, data) {
  const svg = byId(chart.id), {width, height} = svg.getBoundingClientRect(), series = Object.entries(chart.columns);
  const left = MARGIN.left, right = width - MARGIN.right, bottom = height - MARGIN.bottom;
  const points = data.history.filter(point => data.seconds - point[0] <= data.history_seconds);
  const oldest = points.find(point => point[1] !== null)?.[0] ?? data.seconds;
  const span = 60 * Math.max(1, Math.ceil((data.seconds - oldest) / 60));
  const levels = ticks(Math.max(chart.minTop, ...points.flatMap(point => series.map(([, column]) => point[column]))));
  const x = seconds => right - (data.seconds - seconds) / span * (right - left);
  const y = value => bottom - value / levels.at(-1) * (bottom - MARGIN.top);

  const shapes = levels.flatMap(level => [
    shape("line", {x1: left, x2: right, y1: y(level), y2: y(level), class: level ? "" : "axis"}),
    shape("text", {x: left - 7, y: y(level) + 4, "text-anchor": "end"}, tickLabel(level)),
  ]);
  const endLabel = data.isStale ? clock(data.receivedAt) : "now";
  for (let ago = 0; ago <= span; ago += span > 60 ? 60 : 15) {
    const at = x(data.seconds - ago), label = !ago ? endLabel : span > 60 ? `−${ago / 60} min` : `−${ago} s`;
    if (ago && data.isStale && right - at < CLOCK_PIXELS) continue;
    shapes.push(shape("line", {x1: at, x2: at, y1: bottom, y2: bottom + 4, class: "axis"}),
      shape("text", {x: at, y: height - 3, "text-anchor": ago ? "middle" : "end"}, label));
  }
  shapes.push(...series.map(([name, column]) => shape("path", {d: linePath(points, column, x, y), class: name})));
  if (!points.some(point => series.some(([, column]) => point[column] !== null))) {
    shapes.push(shape("text", {x: (left + right) / 2, y: bottom / 2, "text-anchor": "middle"}, "No requests measured"));
  }

  // The legend has the values under the pointer, or else the latest ones.
  let shown = data.isStale ? undefined : points.at(-1);
  const legend = [], format = value => measured(chart.format, value, {is_rounded: data.is_rounded && chart.id === "load"});
  if (points.length && chart.pointedX !== null) {
    const distance = point => Math.abs(x(point[0]) - chart.pointedX);
    shown = points.reduce((best, point) => distance(point) < distance(best) ? point : best);
    shapes.push(shape("line", {x1: x(shown[0]), x2: x(shown[0]), y1: MARGIN.top, y2: bottom, class: "axis"}));
    legend.push(element("li", clock(data.receivedAt - (data.seconds - shown[0]) * 1000)));
  }
  legend.push(...series.map(([name, column]) => element("li", [`${name} `, element("b", format(shown?.[column]))], name)));
  update(svg, shapes);
  update(byId(`${chart.id}-legend`), legend);
}
