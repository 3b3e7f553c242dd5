// The overview page. It polls /api/summary, and redraws each section from the reply.
"use strict";
const PERIOD_MS = 500, FEW_ROWS = 20, MAX_ROWS = 2000;
const LIST_PERIOD_MS = 30000;  // A summary omits the shards if there are many. They are then fetched at this interval.
const RATE_SECONDS = 2;  // The rates of shards cover at least this time, as those of the charts do.
const MAX_LAG_ENTRIES = 10000;  // From this lag on, `shardkv status` reports a problem too.
// The sign is an SVG path. It differs for each verdict, so that colour is not the only cue.
const VERDICTS = {
  healthy: {label: "Healthy", cls: "good", colour: "#1f9d4d", sign: "M7 12.5l3.3 3.3L17 9"},
  degraded: {label: "Degraded", cls: "warn", colour: "#e09112", sign: "M12 6.5V13m0 4.2v.1"},
  critical: {label: "Critical", cls: "bad", colour: "#d93030", sign: "M8 8l8 8m0-8l-8 8"},
  unknown: {label: "Unknown", cls: "", colour: "#70747c", sign: "M9 9.5a3 3 0 1 1 4.5 2.6c-1 .6-1.5 1-1.5 1.9m0 3.3v.1"},
};
const BALANCER_MODES = {
  off: "Balancing is off: `shardkv admin auto on` switches it on.",
  "dry-run": "This is a dry run, which changes nothing.",
};
let counters = new Map();  // This maps each shard to its previous counters and their time, for computing rates.
let last = null, showAll = false;
let list = {shards: [], groups: [], seconds: 0}, listRequestedAt = -Infinity;  // The last reply from /api/cluster.
let chosenGroup = null;  // Among many groups, only this one has a card.

// ---- Deriving the state of shards

// The counters are sums over replicas, so two of them are comparable only if they have the same `origin`.
function sample({id, reads, writes}, origin, now) {
  const old = counters.get(id);
  if (!old || old.origin !== origin || !(reads >= old.reads && writes >= old.writes) || now < old.now) return {origin, reads, writes, now, speed: {}};
  const seconds = now - old.now;
  return seconds < RATE_SECONDS ? old : {origin, reads, writes, now, speed: {reads: (reads - old.reads) / seconds, writes: (writes - old.writes) / seconds}};
}

async function refreshList() {
  if (performance.now() - listRequestedAt < LIST_PERIOD_MS) return;
  listRequestedAt = performance.now();
  // After a failure, the old list stays. The poll of the summary reports the failure if it lasts.
  const reply = await fetchJson("api/cluster", LIST_PERIOD_MS).catch(() => list);
  if (reply.shards.length) list = reply;
}

function annotate(data) {
  data.isSummary = data.shards === null;
  const {shards, groups, seconds} = data.isSummary ? list : data;
  data.shards = shards;
  data.prefix = commonPrefix(shards.slice(1).map(shard => shard.start));
  data.named = new Set(data.problem_addresses);
  data.receivedAt = Date.now();
  data.hasMap = data.total !== null;
  for (const load of Object.values(data.loads)) load.is_rounded = data.is_rounded;
  data.moves = data.moves.filter(move => move.state !== "RESTORING");  // The verdict reports a restore.
  const origins = new Map(groups.map(({gid, replicas}) => [gid, replicas.map(({address, role}) => address + role).join()]));
  counters = new Map(shards.map(shard => [shard.id, sample(shard, origins.get(shard.served_by ?? shard.gid), seconds)]));
  const unavailable = new Set(data.health.unavailable_shards), moving = new Set(data.moves.map(move => move.shard));
  const sources = new Map(data.moves.filter(move => move.state !== "PULLING").map(move => [move.shard, move.gid]));
  for (const [at, shard] of shards.entries()) {
    // The list may be old, but the summary names every shard that is not simply served.
    if (data.isSummary && !unavailable.has(shard.id)) shard.state = moving.has(shard.id) ? "PULLING" : "SERVING";
    const source = shard.state === "SERVING" ? 0 : sources.get(shard.id) || 0;
    Object.assign(shard, {
      speed: unavailable.has(shard.id) ? {} : counters.get(shard.id).speed,
      unavailable: unavailable.has(shard.id),
      moving: moving.has(shard.id) || shard.state === "AWAITED",
      source: source === shard.gid ? 0 : source,
      previousStart: shards[at - 1]?.start ?? "",
      nextEnd: shards[at + 1]?.end ?? "",
    });
  }
}

// ---- Health

const includesLeader = replicas => replicas.some(replica => replica.role === "leader");

function drawVerdict(name, detail, summary, problems) {
  const verdict = VERDICTS[name];
  byId("health").className = `card ${verdict.cls}`;
  byId("health").dataset.verdict = name;
  byId("sign").firstElementChild.setAttribute("d", verdict.sign);
  setText("verdict", verdict.label + detail);
  setMessage("summary", summary);
  byId("problems").hidden = !problems.length;
  update(byId("problems"), problems.map(problemItem));
  document.querySelector("main").classList.toggle("stale", name === "unknown");
  const icon = "data:image/svg+xml," + encodeURIComponent(`<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 24 24">`
    + `<circle cx="12" cy="12" r="12" fill="${verdict.colour}"/><path d="${verdict.sign}" fill="none" stroke="#fff" stroke-width="3" stroke-linecap="round"/></svg>`);
  if (byId("icon").href !== icon) byId("icon").href = icon;
}

function problemItem({kind, critical, text}) {
  const parts = kind === "undecided" ? text : withCode(text);  // An undecided transaction quotes a key.
  return element("li", [element("b", critical ? "Critical" : "Warning"), element("span", parts)], critical ? "bad" : "warn");
}

// The server counts a shard as available if it can be read, which is not enough to avoid a critical verdict.
function describeAvailability({health, groups, loads, total}) {
  const leaderless = groups.slice(1).filter(group => !includesLeader(group.replicas)).reduce((sum, {gid}) => sum + loads[gid].shards, 0);
  const all = plural(total, "shard");
  if (health.unavailable_shards.length) return `${count(health.unavailable_shards.length)} of ${all} unavailable`;
  if (health.verdict !== "critical") return `${count(total)} of ${all} available`;
  return leaderless ? `${count(leaderless)} of ${all} without a reachable leader` : all;
}

function drawHealth(data) {
  const {verdict, replicas, replicas_up: up} = data.health, {problems} = data.folded ?? data.health;
  const moving = new Set(data.moves.map(move => move.shard)).size;
  const facts = [
    data.hasMap ? describeAvailability(data) : data.outage || "the shard map is unknown",
    `${count(up)} of ${plural(replicas, "replica")} up`,
    ...moving ? [`${plural(moving, "shard")} moving`] : [],
  ];
  drawVerdict(verdict, problems.length ? `: ${plural(problems.length, "problem")}` : "", facts.join(" · "), problems);
}

function drawFailure(error) {
  const note = last ? ` The figures below are from ${clock(last.receivedAt)}.` : "";
  drawVerdict("unknown", "", `Cannot get the cluster's status: ${error.message}. Retrying.${note}`, []);
  if (!last) return;
  forgetRates(last);
  drawTotals(last);
  drawGroups(last);
  drawInteractive();
}

// An old size is still a fair estimate, but an old rate says nothing about the present.
function forgetRates(data) {
  data.isStale = true;
  for (const load of Object.values(data.loads)) Object.assign(load, {reads: null, writes: null, read_ms: null, write_ms: null});
  for (const shard of data.shards) shard.speed = {};
  counters.clear();
}

// ---- Totals, migrations and groups

function age(seconds) {
  const [unit, length] = [["days", 86400], ["h", 3600], ["min", 60]].find(([, each]) => seconds >= 2 * each) ?? ["s", 1];
  return `${count(Math.floor(seconds / length))} ${unit}`;
}

const loadRate = (load, perSecond) => measured(short, perSecond, {is_rounded: load.is_rounded});
const lineItem = line => element("li", withCode(line, COMMAND));

function drawTotals(data) {
  const load = {...data.loads[0], partial: data.loads[0].partial || data.health.unavailable_shards.length > 0};
  load.unknown ||= !data.hasMap && !load.keys;
  const totals = {"Reads/s": loadRate(load, load.reads), "Writes/s": loadRate(load, load.writes),
    Keys: measured(short, load.keys, load), "Data size": measured(size, load.size, load), Shards: count(data.total),
    Groups: count(data.hasMap ? data.groups.length - 1 : null),
    "Last backup": data.backup_age_seconds === null ? "none known" : `${age(data.backup_age_seconds)} ago`};
  update(byId("totals"), Object.entries(totals).map(([name, value]) => element("div", [element("dt", name), element("dd", value)], "card")));
  byId("rounded").hidden = !data.is_rounded;
}

function describeMove({gid, state, phase, seconds}) {
  return {
    SERVING: `group ${gid} has not learned of the move yet`,
    LENDING: `group ${gid} serves it until it is copied`,
    FROZEN: `group ${gid} keeps its copy until the new owner serves it`,
    PULLING: `moving to group ${gid}${seconds ? ` for ${age(seconds)}` : ""}, ${phase}`,
  }[state] ?? `waiting for its turn at group ${gid}`;
}

function drawMoves(data) {
  const items = data.moves.toSorted((a, b) => a.shard - b.shard).slice(0, MAX_ROWS).map(move => {
    const item = lineItem(`shard ${move.shard}: ${describeMove(move)}${move.why ? ": " + move.why : ""}`);
    item.prepend(swatch(move.gid));
    item.dataset.move = move.shard;
    return item;
  });
  const knowsMoves = data.hasMap && data.shards.every(shard => !shard.gid || shard.state !== "UNKNOWN");
  update(byId("moves"), items.length ? items : [element("li", knowsMoves ? "none in progress" : "unknown", "quiet")]);
  const automatic = [BALANCER_MODES[data.balancer_mode] ?? [], data.automatic].flat();
  update(byId("automatic"), automatic.length ? automatic.map(lineItem)
    : [element("li", data.hasMap ? "no changes in the last hour" : "unknown", "quiet")]);
  update(byId("levels"), data.levels.length ? data.levels.map(lineItem) : [element("li", "unknown", "quiet")]);
}

function drawNodes(data) {
  const {nodes, outage} = data, {node_notes: notes} = data.folded ?? data;
  byId("machines").hidden = !nodes.length;
  update(byId("nodes"), nodes.map(node => element("tr", [
    element("td", [element("span", [], `light ${!node.is_reachable ? "bad" : node.problems.length ? "warn" : "good"}`), node.address]),
    element("td", node.state),
    element("td", node.zone || "–", "spare"),
    element("td", node.slots === null ? "–" : `${node.used_slots} of ${node.slots}`,
      node.used_slots > node.slots ? "number warn" : "number"),
    element("td", count(node.leaders), "number spare"),
    element("td", size(node.is_reachable ? node.spare_bytes : null), "number spare"),
  ])));
  const idle = outage ? "the planner can do nothing until the controllers are back" : "the planner has nothing to do";
  update(byId("planner"), notes.length ? notes.map(lineItem) : [element("li", idle, "quiet")]);
}

function replicaHealth(replica) {
  const isDown = replica.term === undefined, isShort = !isDown && replica.space !== "ENOUGH", lags = replica.behind > MAX_LAG_ENTRIES;
  const state = isDown || replica.read_only ? "bad" : isShort || lags || last.named.has(replica.address) ? "warn" : "good";
  return {state, isShort, lags};
}

function replicaRow(replica) {
  const {state, isShort, lags} = replicaHealth(replica);
  const row = element("tr", [
    element("td", [element("span", [], `light ${state}`), replica.address]),
    element("td", replica.role + (replica.read_only ? ", read-only" : ""), state === "bad" ? "bad" : replica.role === "leader" ? "leader" : ""),
    element("td", count(replica.term), "number spare"),
    element("td", count(replica.behind), lags ? "number warn" : "number"),
    element("td", size(replica.free_bytes || null), isShort ? "number warn" : "number"),
  ]);
  row.dataset.role = replica.role;
  return row;
}

function groupCard({gid, replicas, notes, is_leaving: isLeaving}, load) {
  const hasLeader = includesLeader(replicas);
  const title = element("div", element("h3", gid ? [swatch(gid), `Group ${gid}${isLeaving ? " (leaving)" : ""}`] : "Controllers"), "title");
  const watchers = replicas.reduce((sum, replica) => sum + (replica.watchers || 0), 0);
  let line = "They keep the shard map and the users.";
  if (gid && !hasLeader && load.shards) title.append(element("span", plural(load.shards, "shard"), "quiet"));
  if (gid && hasLeader) {
    const keys = `${measured(short, load.keys, load)} ${load.keys === 1 ? "key" : "keys"}`;
    const contents = [plural(load.shards, "shard"), keys, measured(size, load.size, load),
      ...load.locks ? [plural(load.locks, "lock")] : [], ...watchers ? [plural(watchers, "watcher")] : []];
    title.append(element("span", contents.join(" · "), "quiet"));
    const rate = (name, perSecond, p99) => `${loadRate(load, perSecond)} ${name}/s${p99 === null ? "" : `, p99 ${ms(p99)}`}`;
    line = `${rate("reads", load.reads, load.read_ms)} · ${rate("writes", load.writes, load.write_ms)}`;
  }
  const header = element("tr", [element("th", "Replica"), element("th", "Role"), element("th", "Term", "number spare"),
    element("th", "Lag", "number"), element("th", "Free disk", "number")]);
  header.children[3].title = "Committed log entries that the replica has not applied yet";
  const card = element("section", [title, hasLeader ? element("p", line, "quiet") : element("p", "No leader is reachable.", "bad"),
    element("table", [header, ...replicas.map(replicaRow)]), ...notes.map(note => element("p", withCode(note), "quiet"))], "card group scrolls");
  card.dataset.group = gid;
  return card;
}

function groupTile({gid, replicas}, load, isChosen) {
  const hasLeader = includesLeader(replicas);
  const states = replicas.map(replica => replicaHealth(replica).state), isWell = states.every(state => state === "good");
  const rate = load.reads === null ? "–" : `${loadRate(load, load.reads + load.writes)}/s`;
  const tile = element("button", [element("b", gid), ...states.map(state => element("span", [], `light ${state}`)),
    element("div", hasLeader ? rate : "no leader", "quiet")], !hasLeader ? "bad" : isWell ? "" : "warn");
  tile.dataset.gid = gid;
  tile.setAttribute("aria-pressed", isChosen);
  return tile;
}

function drawGroups(data) {
  const [controllers, ...groups] = data.groups;
  const chosen = groups.find(group => group.gid === chosenGroup) ?? groups[0];
  const [tiles, cards] = data.folded ? [groups, [chosen]] : [[], groups];
  byId("many-groups").hidden = !tiles.length;
  update(byId("tiles"), tiles.map(group => groupTile(group, data.loads[group.gid], group === chosen)));
  update(byId("groups"), [...cards, controllers].map(group => groupCard(group, data.loads[group.gid])));
}

// ---- Shards

// These are the escape sequences of the command line (wire/util/key_text.py).
const SEQUENCE = /\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.?)/su;
const SHORT_SEQUENCES = {"\\": "\\", n: "\n", r: "\r", t: "\t", "'": "'", '"': '"'};
const utf8 = text => Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join("");

// Returns the bytes of the sequence after a backslash, or null if it is invalid.
function sequenceBytes(sequence) {
  if (sequence in SHORT_SEQUENCES) return SHORT_SEQUENCES[sequence];
  const code = parseInt(sequence.slice(1), 16), isSurrogate = code >= 0xd800 && code <= 0xdfff;
  if (Number.isNaN(code) || code > 0x10ffff || isSurrogate) return null;
  return sequence[0] === "x" ? String.fromCharCode(code) : utf8(String.fromCodePoint(code));
}

// Returns the bytes of an escaped key as the characters 0 to 255, which compare as the cluster's keys do, or else null.
function unescapedKey(text) {
  const parts = text.split(SEQUENCE).map((part, at) => at % 2 ? sequenceBytes(part) : utf8(part));
  return parts.includes(null) ? null : parts.join("");
}

function keyHint(text, isEscaped) {
  const isValid = unescapedKey(text) !== null;
  if (isEscaped) return isValid ? "" : "This key has an invalid escape sequence. Write \\xNN for a byte, and \\\\ for a backslash.";
  return isValid && text.includes("\\") ? "The backslashes are taken literally. Tick “escaped” for a key that you have copied from this page." : "";
}

// Returns the shard that has the key. Without a key, returns the shards that pass the filters.
function filtered({shards}) {
  const text = byId("key").value, isEscaped = byId("escaped").checked, filter = byId("filter").value, id = byId("number").value;
  const key = isEscaped ? unescapedKey(text) : utf8(text);
  setText("key-hint", keyHint(text, isEscaped));
  byId("filter").disabled = byId("number").disabled = key !== "";
  if (key === null) return new Set();
  if (key) return new Set(shards.filter(shard => (shard.startBytes ??= unescapedKey(shard.start)) <= key).slice(-1));
  const passes = {"": () => true, unavailable: shard => shard.unavailable, moving: shard => shard.moving}[filter]
    ?? (shard => shard.gid === Number(filter));
  return new Set(shards.filter(shard => passes(shard) && (!id || shard.id === Number(id))));
}

function drawFilter(data) {
  const chosen = byId("filter").value, groups = data.groups.slice(1).map(({gid}) => new Option(groupName(gid), gid));
  update(byId("filter"), [new Option("all shards", ""), new Option("unavailable"), new Option("moving"), ...groups]);
  byId("filter").value = chosen;
  if (byId("filter").selectedIndex < 0) byId("filter").value = "";  // The chosen group has left.
}

function keyCell(key, neighbours, placeholder, cls = "") {
  return Object.assign(element("td", keyLabel(key, ...neighbours) || placeholder, `${key ? "key" : "quiet"} ${cls}`), {title: visible(key)});
}

function drawShards(data, found) {
  // If not all fit, shards that are not served come first, then moving ones, then the busiest.
  const weight = shard => 2e12 * shard.unavailable + 1e12 * shard.moving + (shard.speed.writes || 0) + (shard.speed.reads || 0);
  const max = showAll ? MAX_ROWS : FEW_ROWS, isCut = found.length > max;
  const chosen = isCut ? found.toSorted((a, b) => weight(b) - weight(a)).slice(0, max) : found;
  update(byId("shards"), chosen.map(shard => element("tr", [
    element("td", shard.id),
    keyCell(shard.start, [shard.previousStart, shard.end], "first key"),
    keyCell(shard.end, [shard.start, shard.nextEnd], "last key", "spare"),
    element("td", [swatch(shard.gid), groupName(shard.gid)]),
    element("td", stateOf(shard), shard.unavailable ? "bad" : ""),
    element("td", measured(short, shard.keys, shard), "number spare"),
    element("td", measured(size, shard.bytes, shard), "number spare"),
    element("td", shardRate(shard, "reads"), "number"),
    element("td", shardRate(shard, "writes"), "number"),
  ])));
  setText("more", isCut ? `${count(max)} of ${count(found.length)}: those that are unavailable or moving, and the busiest`
    : found.length < data.total ? `${count(found.length)} of ${count(data.total)}` : "");
  byId("all").hidden = !isCut && !showAll;
  setText("all", showAll ? "Show fewer" : "Show all");
}

// ---- Updating

// These sections also depend on the filter and the width of the window.
function drawInteractive() {
  if (!last) return;
  const found = filtered(last);
  for (const chart of CHARTS) drawChart(chart, last);
  drawKeySpace(last, found);
  drawShards(last, [...found]);
}

function draw(data) {
  if (data.shards === null) {
    refreshList();
    // The server caches the summary of a large cluster for several polls, and drawing it is costly.
    if (data.seconds === last?.seconds && last.shards === list.shards && !last.isStale) return;
  }
  annotate(data);
  last = data;
  setText("cluster", `cluster ${data.cluster}`);
  setText("caption", !data.hasMap ? "unknown"
    : `configuration ${data.config_num}: ${data.serving} of ${data.total} shards serve at their assigned group`
      + (data.isSummary ? `. This list is updated every ${LIST_PERIOD_MS / 1000} s` : ""));
  drawHealth(data);
  drawTotals(data);
  drawMoves(data);
  drawNodes(data);
  drawGroups(data);
  drawFilter(data);
  drawInteractive();
}

// Calls `point` with the pointer's distance from the element's left edge, or with null when the pointer leaves.
function onPointer(id, point) {
  for (const kind of ["pointermove", "pointerdown", "pointerleave"]) byId(id).addEventListener(kind, event => {
    if (kind === "pointerleave" && event.pointerType === "touch") return;  // The last touched place stays selected.
    point(kind === "pointerleave" ? null : event.clientX - byId(id).getBoundingClientRect().left);
  });
}
for (const chart of CHARTS) onPointer(chart.id, x => {
  chart.pointedX = x;
  if (last) drawChart(chart, last);
});
onPointer("bar", x => {
  const {children, clientWidth} = byId("bar");
  pointedShard = x === null ? null : Number(children[Math.floor(x / clientWidth * children.length)]?.dataset.shard);
  if (last) drawRange(last);
});
byId("tiles").addEventListener("click", event => {
  const tile = event.target.closest("button");
  if (!tile) return;
  chosenGroup = Number(tile.dataset.gid);
  drawGroups(last);
});
for (const kind of ["input", "change"]) byId("find").addEventListener(kind, drawInteractive);
byId("all").addEventListener("click", () => { showAll = !showAll; drawInteractive(); });
addEventListener("resize", drawInteractive);
poll("api/summary", PERIOD_MS, draw, drawFailure);
