// Polls /page.json every two seconds and renders it. Rates are computed from two consecutive responses.
//
// All data, above all the names of nodes, is inserted as text and never as markup. Table rows are identified by a key
// and updated in place, so that the focus stays where it is, a screen reader does not announce everything again, and
// text can be selected.
"use strict";

const EVERY_MS = 2000, LATE_MS = 8000, POINTS = 90, FAILING_MAX = 10;
const $ = (id) => document.getElementById(id);
let before = null, now = null, lastResponseMs = 0, timer = 0, request = null;
const curves = new Map();
const TONE = { routing: "good", joining: "warn", draining: "warn", failed: "bad", banned: "bad", left: "" };
const ROLES = { TABLE: "table", THEAD: "rowgroup", TBODY: "rowgroup", TR: "row", TD: "cell" };

// ---- Formatting numbers

function formatNumber(value, unit) {
  const sign = ["", "k", "M", "G", "T"];
  let power = 0;
  while (value >= 999.5 && power < 4) { value /= 1000; power++; }
  const digits = value >= 99.5 || (power === 0 && Number.isInteger(value)) ? 0 : value >= 9.95 ? 1 : 2;
  return `${value.toFixed(digits)} ${sign[power]}${unit}`;
}

function rate(current, previous, name, seconds) {
  const grown = current && previous ? current[name] - previous[name] : NaN;
  return grown >= 0 && seconds > 0 ? grown / seconds : null; // Counters may restart from zero with gale-lb.
}

const formatRate = (perSecond) => (perSecond === null ? "" : formatNumber(perSecond, "/s"));
const formatTraffic = (packets, octets) => (packets === null ? "" : `${formatNumber(8 * octets, "bit/s")}, ${formatNumber(packets, " packets/s").replace("  ", " ")}`);
const formatTime = (ms) => new Date(ms).toLocaleString(undefined, { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit" });

function formatDuration(ms) {
  const s = Math.max(0, Math.round(ms / 1000));
  if (s < 120) return `${s} s`;
  if (s < 7200) return `${Math.floor(s / 60)} min`;
  return s < 172800 ? `${Math.floor(s / 3600)} h` : `${Math.floor(s / 86400)} days`;
}

// ---- Tables

// Makes the rows of a table body match the items. Each function in `columns` fills one cell.
function rows(body, items, key, columns) {
  const names = [...body.parentNode.querySelectorAll("thead th")].map((head) => head.textContent);
  const kept = new Map([...body.children].map((row) => [row.dataset.key, row]));
  items.forEach((item, index) => {
    const id = String(key(item));
    let row = kept.get(id);
    kept.delete(id);
    if (!row) {
      row = document.createElement("tr");
      row.dataset.key = id;
      columns.forEach((_, column) => {
        const cell = document.createElement(column ? "td" : "th");
        cell.setAttribute("role", column ? "cell" : "rowheader");
        if (!column) cell.scope = "row";
        cell.dataset.name = names[column];
        row.append(cell);
      });
      row.setAttribute("role", "row");
    }
    if (body.children[index] !== row) body.insertBefore(row, body.children[index] || null);
    columns.forEach((fill, column) => setContent(row.children[column], fill(item, row.children[column])));
  });
  for (const row of kept.values()) row.remove();
}

// Fills a cell with a text, or with a pair of a text and a CSS class. Undefined means that the cell is already filled.
function setContent(cell, content) {
  if (content === undefined) return;
  const [text, tone] = Array.isArray(content) ? content : [content, null];
  if (tone === null) {
    if (cell.textContent !== text) cell.textContent = text;
    return;
  }
  const inner = cell.firstElementChild || cell.appendChild(document.createElement("span"));
  if (inner.textContent !== text) inner.textContent = text;
  inner.className = tone;
}

// Draws a service's recent inbound and outbound traffic as two lines.
function curve(cell, name, inbound, outbound) {
  const points = curves.get(name) || curves.set(name, { inbound: [], outbound: [] }).get(name);
  for (const [line, value] of [[points.inbound, inbound], [points.outbound, outbound]]) {
    if (value !== null && fresh) line.push(value);
    if (line.length > POINTS) line.shift();
  }
  const most = Math.max(...points.inbound, ...points.outbound, 1);
  let svg = cell.firstElementChild;
  if (!svg) {
    svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    svg.setAttribute("class", "curve");
    svg.setAttribute("viewBox", `0 0 ${POINTS - 1} 30`);
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("role", "img");
    for (let line = 0; line < 2; line++) svg.append(document.createElementNS(svg.namespaceURI, "polyline"));
    cell.append(svg);
  }
  svg.setAttribute("aria-label", `bits per second in and out; the peak was ${formatNumber(8 * most, "bit/s")}`);
  [points.inbound, points.outbound].forEach((line, index) => svg.children[index].setAttribute("points",
    line.map((value, at) => `${POINTS - line.length + at},${(29 - 28 * value / most).toFixed(1)}`).join(" ")));
}

let fresh = false; // This is true if the last response had new counters.

// ---- Rendering

function listProblems(shown) {
  const cluster = shown.cluster, wrong = [];
  for (const reason of shown.unready) wrong.push(`This load balancer is not ready for traffic: ${reason}`);
  if (!cluster.quorum) wrong.push("No quorum: no changes can be committed. Forwarding continues with the last committed state, without the nodes that this load balancer cannot reach.");
  for (const [part, reason] of Object.entries(shown.troubles)) if (part !== "consensus") wrong.push(`${part}: ${reason}`);
  if (cluster.committed > cluster.generation && !shown.troubles.dataplane && isUnchanged(shown)) wrong.push(`The kernel holds generation ${cluster.generation}, and ${cluster.committed} is committed.`);
  for (const service of shown.services) if (!service.nodes) wrong.push(`Service ${service.name} has no healthy node, so new connections are refused.`);
  const failing = shown.services.filter((service) => service.failed);
  for (const service of failing.slice(0, FAILING_MAX)) {
    for (const failure of service.failures) wrong.push(`Member ${failure.member} of service ${service.name} has failed: ${failure.reason}`);
    if (service.failed > service.failures.length) wrong.push(`Service ${service.name} has ${service.failed} failed members in total.`);
  }
  if (failing.length > FAILING_MAX) wrong.push(`In all, ${failing.length} services have failed members.`);
  for (const address of shown.without_holder) wrong.push(`No load balancer holds the floating address ${address}: its clients get no answer.`);
  for (const lb of shown.load_balancers) {
    if (lb.ignored) wrong.push(`${lb.address} is ignored: ${lb.ignored}`);
    else if (lb.differs) wrong.push(`${lb.address} has a different configuration: ${lb.differs}`);
    if (!lb.heard) wrong.push(`${lb.address} is unreachable.`);
  }
  return wrong;
}

const isUnchanged = (shown) => before !== null && before.cluster.generation === shown.cluster.generation && before.cluster.committed === shown.cluster.committed;

function show(shown) {
  const seconds = before ? shown.clock_s - before.clock_s : 0;
  const was = (list, name) => (before ? before[list].find((item) => item.name === name) : undefined);
  const cluster = shown.cluster, wrong = listProblems(shown);
  $("address").textContent = shown.address;
  $("wrong").hidden = wrong.length === 0;
  const list = $("wrong").querySelector("ul");
  if (list.dataset.said !== wrong.join("\n")) {
    list.dataset.said = wrong.join("\n");
    list.replaceChildren(...wrong.map((text) => Object.assign(document.createElement("li"), { textContent: text })));
  }
  document.title = wrong.length ? `gale: ${wrong.length} ${wrong.length === 1 ? "problem" : "problems"}` : "gale";
  const ready = shown.unready.length === 0;
  setContent($("standing"), [ready ? (wrong.length ? "forwarding, with problems" : "healthy") : "not ready", ready ? (wrong.length ? "warn" : "good") : "bad"]);

  facts([
    ["leader", cluster.leader || "none"], ["term", String(cluster.term)], ["log index", String(cluster.index)],
    ["generation", String(cluster.generation)], ["configuration", `revision ${cluster.revision}`], ["version", shown.version],
    ["programs", Object.entries(cluster.interfaces).map(([name, how]) => `${name} ${how}`).join(", ") || "not attached"],
    ["nodes", Object.entries(shown.phases).filter(([, count]) => count).map(([phase, count]) => `${count} ${phase}`).join(", ") || "none"],
  ]);
  rows($("load-balancers"), shown.load_balancers, (lb) => lb.address, [
    (lb) => lb.address + (lb.here ? " (this one)" : ""),
    (lb) => (lb.ignored ? ["ignored", "bad"] : !lb.heard ? ["unreachable", "bad"] : [lb.leads ? "leader" : "follower", "good"]),
    (lb) => lb.version,
    (lb) => [lb.ignored || (lb.differs ? `different configuration: ${lb.differs}` : ""), lb.drained ? "drained" : "",
      lb.holds.length ? `holds ${lb.holds.join(", ")}` : ""].filter(Boolean).join("; "),
  ]);
  rows($("services"), shown.services, (service) => service.name, [
    (service) => `${service.name} (${service.mode}, ${service.protocols.join(" and ")} ${[service.port, ...service.ports].join(", ")})${service.owner === "lb.toml" ? "" : `, of ${service.owner}`}`,
    (service) => [[service.nodes, ...(service.out.length || !service.failed ? service.out : [`${service.failed} failed`])].join("; "), !service.nodes ? "bad" : service.failed ? "warn" : "good"],
    (service) => formatRate(rate(service, was("services", service.name), "flows", seconds)),
    (service) => formatTraffic(rate(service, was("services", service.name), "in_packets", seconds), rate(service, was("services", service.name), "in_bytes", seconds)),
    (service) => (service.mode === "l4" ? formatTraffic(rate(service, was("services", service.name), "out_packets", seconds), rate(service, was("services", service.name), "out_bytes", seconds)) : "direct server return"),
    (service, cell) => curve(cell, service.name, rate(service, was("services", service.name), "in_bytes", seconds), rate(service, was("services", service.name), "out_bytes", seconds)),
  ]);
  rows($("verdicts"), shown.verdicts, (verdict) => verdict.name, [
    (verdict) => verdict.name,
    (verdict) => [verdict.action, verdict.action === "drop" ? "warn" : ""],
    (verdict) => formatRate(rate(verdict, was("verdicts", verdict.name), "packets", seconds)),
    (verdict) => formatNumber(verdict.packets, ""),
    (verdict) => verdict.meaning,
  ]);
  phases(shown.phases);
  $("found").textContent = shown.found > shown.nodes.length ? `${shown.found} nodes, ${shown.nodes.length} of them shown` : `${shown.found} nodes`;
  document.body.classList.toggle("watching", !shown.may_order);
  rows($("node-rows"), shown.nodes, (node) => node.name, [
    (node) => `${node.name} ${node.addresses.join(" ")}`,
    (node) => {
      const partly = node.phase === "routing" && node.failed_in.length > 0;
      const remarks = (node.drained ? ", to be drained" : "") + (node.taken_away ? ", removed on this load balancer only" : "") + (partly ? `, failed in ${node.failed_in.join(", ")}` : "");
      return [node.phase + remarks, node.taken_away ? "bad" : partly ? "warn" : TONE[node.phase]];
    },
    (node) => formatDuration(Date.now() - node.since_ms),
    (node) => formatRate(rate(node, was("nodes", node.name), "flows", seconds)),
    (node) => formatTraffic(rate(node, was("nodes", node.name), "in_packets", seconds), rate(node, was("nodes", node.name), "in_bytes", seconds)),
    (node) => String(node.weight),
    (node) => [node.why, node.fails ? `${node.fails} fails` : "", node.banned_until_ms ? `until ${formatTime(node.banned_until_ms)}` : ""].filter(Boolean).join("; "),
    (node, cell) => fillDrainButton(cell, node, shown.may_order),
  ]);
  $("rights").textContent = shown.may_order ? `Commands are sent as ${shown.who}.`
    : "This page is read-only. To drain a node, run gale-ctl node drain NAME on any load balancer, or open this page over HTTPS with an operator's certificate (see [tls]).";
  rows($("event-rows"), shown.events, (event) => event.sequence, [
    (event) => formatTime(event.time_ms),
    (event) => event.subject,
    (event) => `${event.before} → ${event.after}`,
    (event) => event.cause,
    (event) => event.who,
    (event) => String(event.index || ""),
  ]);
}

function facts(pairs) {
  const list = $("facts");
  pairs.forEach(([name, text], index) => {
    let pair = list.children[index];
    if (!pair) {
      pair = list.appendChild(document.createElement("div"));
      pair.append(document.createElement("dt"), document.createElement("dd"));
    }
    setContent(pair.firstChild, name);
    setContent(pair.lastChild, text);
  });
}

function phases(counts) {
  const choice = $("phase");
  if (choice.options.length === 1) for (const phase of Object.keys(counts)) choice.add(new Option(phase, phase));
}

// ---- Draining nodes

function fillDrainButton(cell, node, allowed) {
  cell.classList.add("order");
  if (!allowed) return cell.replaceChildren();
  const button = cell.firstElementChild || cell.appendChild(Object.assign(document.createElement("button"), { type: "button" }));
  setContent(button, node.drained ? "Undrain" : "Drain");
  button.setAttribute("aria-label", `${button.textContent} ${node.name}`);
  button.onclick = () => confirmDrain(node.name, !node.drained);
}

function confirmDrain(name, drain) {
  const dialog = $("ask");
  $("ask-head").textContent = `${drain ? "Drain" : "Undrain"} ${name}?`;
  $("ask-what").textContent = drain ? "The node keeps its open flows (in mode l4) and gets no new ones until it is undrained." : "The node gets new flows again.";
  $("why").value = "";
  dialog.returnValue = "";
  dialog.onclose = () => { if (dialog.returnValue === "yes") sendDrain(name, drain, $("why").value); };
  dialog.showModal();
}

async function sendDrain(name, drain, why) {
  $("said").textContent = `${drain ? "Draining" : "Undraining"} ${name}`;
  try {
    const answer = await fetch("/order", {
      method: "POST",
      headers: { "content-type": "application/json", "x-gale-order": "1" },
      body: JSON.stringify({ node: name, drain, why }),
    });
    $("said").textContent = (answer.ok ? "" : "Failed: ") + (await answer.text()).trim();
  } catch (error) {
    $("said").textContent = `The result is unknown: ${error.message}`;
  }
  poll();
}

// ---- Polling

async function poll() {
  clearTimeout(timer);
  if (request) request.abort();
  const mine = (request = new AbortController());
  const late = setTimeout(() => mine.abort(), LATE_MS);
  try {
    const wanted = new URLSearchParams({ find: $("find").value, phase: $("phase").value });
    const answer = await fetch(`/page.json?${wanted}`, { signal: mine.signal });
    if (!answer.ok) throw new Error(`HTTP status ${answer.status}`);
    const shown = await answer.json();
    lastResponseMs = Date.now();
    fresh = !now || shown.clock_s !== now.clock_s;
    if (fresh) before = now;
    now = shown;
    show(shown);
  } catch (error) {
    if (request !== mine) return; // A newer request has replaced this one.
  } finally {
    clearTimeout(late);
  }
  if (request === mine) request = null;
  showAge();
  if (!document.hidden) timer = setTimeout(poll, EVERY_MS);
}

function showAge() {
  const silent = Date.now() - lastResponseMs, lost = silent > 2.5 * EVERY_MS;
  document.body.classList.toggle("lost", lost);
  const text = !lastResponseMs ? "loading" : lost ? `gale-lb does not answer: this data is ${formatDuration(silent)} old` : "live";
  setContent($("age"), [text, lost ? "bad" : lastResponseMs ? "good" : ""]);
}

for (const part of document.querySelectorAll("table, thead, tbody, thead tr")) part.setAttribute("role", ROLES[part.tagName]);
for (const head of document.querySelectorAll("thead th")) head.setAttribute("role", "columnheader");
$("look").addEventListener("submit", (event) => event.preventDefault());
$("find").addEventListener("input", () => poll());
$("phase").addEventListener("change", () => poll());
document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : poll()));
setInterval(showAge, 1000);
poll();
