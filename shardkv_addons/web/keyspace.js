// The key-space bar: one segment for each shard in key order, above an axis with the shards' boundaries.
"use strict";
// None of these is near the green, amber or red of health. All are dark enough for white text.
const GROUP_COLOURS = ["#2f6fde", "#8a4fd0", "#0c7fa8", "#33418f", "#a647b0", "#566c8f", "#5b55e0", "#5d2f8a"];
const NO_GROUP_COLOUR = "#70747c";
// These are the widths in pixels that a label or a gap needs.
const FULL_LABEL = 62, SHORT_LABEL = 24, BOUNDARY_LABEL = 76, SEPARATOR = 8;
const MAX_SEGMENTS = 400;  // With more shards, each segment stands for several neighbours.
let pointedShard = null;

const colour = gid => gid ? GROUP_COLOURS[(gid - 1) % GROUP_COLOURS.length] : NO_GROUP_COLOUR;
const groupName = gid => gid ? `group ${gid}` : "no group";
function swatch(gid) {
  const node = element("span", [], "swatch");
  node.style.background = colour(gid);
  return node;
}

function stateOf(shard) {
  if (shard.unavailable) return ["RESTORING", "RECOVERING"].includes(shard.state) ? shard.state.toLowerCase() : "unavailable";
  return shard.source ? `moving from group ${shard.source}` : shard.moving ? "moving" : shard.state.toLowerCase();
}

// The rate of a shard with the keys of others comes from rounded counters, so it may be too high or too low.
const shardRate = (shard, kind) => measured(count, shard.speed[kind], {estimated: shard.is_rounded});

function segment(shard, width, isFaded) {
  const route = prefix => shard.source ? `${prefix}${shard.source} → ${shard.gid}` : shard.gid ? prefix + shard.gid : "none";
  const node = element("div",
    width >= FULL_LABEL * (shard.source ? 1.5 : 1) ? [element("b", route("group ")), element("span", `shard ${shard.id}`)]
    : width >= SHORT_LABEL ? element("b", shard.gid ? `G${shard.gid}` : "–") : []);
  Object.assign(node.dataset, {shard: shard.id, gid: shard.gid, state: shard.state});
  node.style.backgroundColor = colour(shard.gid);
  if (shard.moving) {
    node.classList.add("moving");
    node.style.backgroundImage = `repeating-linear-gradient(90deg, ${colour(shard.source)} 0 14px, ${colour(shard.gid)} 14px 28px)`;
  }
  if (shard.unavailable) node.classList.add("dead");
  if (isFaded) node.classList.add("faded");
  return node;
}

// Returns one shard for each segment: among its shards, the one that most needs to be seen.
function representatives(shards, found) {
  const segments = Math.min(shards.length, MAX_SEGMENTS), startOf = at => Math.floor(at * shards.length / segments);
  const weight = shard => 4 * found.has(shard) + 2 * shard.unavailable + shard.moving;
  return Array.from({length: segments}, (_, at) =>
    shards.slice(startOf(at), startOf(at + 1)).reduce((best, shard) => weight(shard) > weight(best) ? shard : best));
}

// `found` is the set of shards that match the filter.
function drawKeySpace(data, found) {
  byId("bar").hidden = byId("boundaries").hidden = !data.hasMap;
  const {shards, prefix} = data, width = byId("bar").clientWidth / shards.length;
  byId("bar").className = width >= SEPARATOR ? "separated" : "";
  update(byId("bar"), representatives(shards, found).map(shard => segment(shard, width, !found.has(shard))));

  const stride = Math.ceil(BOUNDARY_LABEL / Math.max(width, 0.01)), labels = [];
  for (let at = 0; at < shards.length; at += stride) {
    const label = element("span", boundaryLabel(shards[at].start, prefix), "key");
    label.style.flexGrow = Math.min(stride, shards.length - at);
    label.title = visible(shards[at].start);
    labels.push(label);
  }
  update(byId("boundaries"), labels);

  byId("legend").hidden = Boolean(data.folded);  // Many groups share each colour.
  const counts = new Map();
  for (const shard of shards) counts.set(shard.gid, (counts.get(shard.gid) || 0) + 1);
  update(byId("legend"), [...counts].sort((a, b) => a[0] - b[0]).map(([gid, number]) =>
    element("li", [swatch(gid), element("b", groupName(gid)), `: ${plural(number, "shard")}`])));
  drawRange(data);
}

// Draws the line below the bar, which describes the shard under the pointer.
function drawRange(data) {
  const {shards, prefix} = data, pointed = shards.find(shard => shard.id === pointedShard);
  setText("range", !data.hasMap ? "The shards are unknown until the controllers serve the map again."
    : pointed ? `Shard ${pointed.id}, ${describeRange(pointed.start, pointed.end)}: ${groupName(pointed.gid)}, ${stateOf(pointed)}, `
      + `${measured(size, pointed.bytes, pointed)}, ${shardRate(pointed, "reads")} reads/s, ${shardRate(pointed, "writes")} writes/s`
    : `${shards.length > MAX_SEGMENTS ? "Each stripe shows one of several shards. The keys are below" : "Each shard begins at the key below its left edge"}`
      + `${prefix && `, where … stands for ${keyLabel(prefix)}`}. Point at a shard for details.`);
}
