// Polls /page.json every two seconds and renders it. The charts come from /charts.json, for the services on screen.
// The response has a summary of every service, so services are searched and sorted here. Nodes are searched by gale-lb.
//
// All data, above all the names of nodes, is inserted as text and never as markup. Table rows are identified by a key
// and updated in place, so that the focus stays where it is, a screen reader does not announce everything again, and
// text can be selected.
"use strict";

const EVERY_MS = 2000, LATE_MS = 8000, CHARTS_EVERY_MS = 10000, CHARTS_MAX = 50, LIVE_POINTS = 150, DROPS_SHOWN_MS = 60000;
const PROBLEMS_SHOWN = 5, SERVICES_STEP = 25, NAMES_SHOWN = 3;
const $ = (id) => document.getElementById(id);
let now = null, lastResponseMs = 0, timer = 0, request = null;
let servicesShown = SERVICES_STEP, allProblems = false, chosen = "";
const TOTAL = ""; // This is the name of the chart of all services together.
let charts = new Map(), chartsAskedMs = 0, isAskingCharts = false; // Each value is a response of /charts.json.
let drawn = new Set(); // the names of the charts on screen
let live = new Map(); // These points were seen by this page. They stand in while the load balancers have recorded none.
const droppedMs = new Map(); // when each verdict last dropped a packet
let sampled = null; // This is the latest response of /clients.json.
const TONE = { routing: "good", healthy: "good", standby: "", ejected: "bad", failing: "bad", joining: "warn", draining: "warn", failed: "bad", banned: "bad", left: "", active: "good", unreachable: "bad", ignored: "bad" };
const ROLES = { TABLE: "table", THEAD: "rowgroup", TBODY: "rowgroup", TR: "row", TD: "cell" };

// ---- Formatting numbers

function formatNumber(value, unit) {
  const sign = ["", "k", "M", "G", "T"];
  let power = 0;
  while (value >= 999.5 && power < 4) { value /= 1000; power++; }
  const digits = value >= 99.5 || (power === 0 && Number.isInteger(value)) ? 0 : value >= 9.95 ? 1 : 2;
  return `${value.toFixed(digits)} ${sign[power]}${unit}`;
}

const formatCount = (count) => (count === null ? "" : count.toLocaleString("en"));
const formatRate = (perSecond) => (perSecond === null ? "" : formatNumber(perSecond, "/s").replace(" ", ""));
const formatBits = (octets) => (octets === null ? "" : formatNumber(8 * octets, "bit/s"));
const counted = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
const some = (names, most = NAMES_SHOWN) => names.slice(0, most).join(", ") + (names.length > most ? ` and ${formatCount(names.length - most)} more` : "");
const formatClock = (ms) => new Date(ms).toLocaleTimeString(undefined, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const formatTime = (ms) => new Date(ms).toLocaleString(undefined, { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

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

// Fills a cell with a text, or with parts that each are a pair of a text and a CSS class. Empty parts are left out.
// Undefined means that the cell is already filled.
function setContent(cell, content) {
  if (content === undefined) return;
  const parts = !Array.isArray(content) ? [[content, ""]] : Array.isArray(content[0]) ? content : [content];
  const filled = parts.filter(([text]) => text);
  while (cell.children.length > filled.length) cell.lastChild.remove();
  filled.forEach(([text, tone], index) => {
    const inner = cell.children[index] || cell.appendChild(document.createElement("span"));
    if (inner.textContent !== text) inner.textContent = text;
    inner.className = tone ?? "";
  });
}

// Fills a description list with pairs of a name and a content.
function facts(list, pairs) {
  while (list.children.length > pairs.length) list.lastChild.remove();
  pairs.forEach(([name, content], index) => {
    let pair = list.children[index];
    if (!pair) {
      pair = list.appendChild(document.createElement("div"));
      pair.append(document.createElement("dt"), document.createElement("dd"));
    }
    setContent(pair.firstChild, name);
    setContent(pair.lastChild, content);
  });
}

// ---- Problems

// Fills the list of a section, and hides the section if there is nothing to say.
function showList(section, lines) {
  const list = section.querySelector("ul");
  section.hidden = lines.length === 0;
  if (list.dataset.said === lines.join("\n")) return;
  list.dataset.said = lines.join("\n");
  list.replaceChildren(...lines.map(() => document.createElement("li")));
  lines.forEach((line, index) => setContent(list.children[index], line));
}

// gale-lb has reached the verdict and sorted the problems, with the same code as gale-ctl status.
function showProblems(shown) {
  const count = shown.problem_count, more = $("more-problems");
  const listed = shown.wording.problems.slice(0, allProblems ? count : PROBLEMS_SHOWN).map((problem) => [[problem.text], [`Next: ${problem.next_step}`, "faint"]]);
  if (allProblems && count > listed.length) listed.push(`There are ${formatCount(count - listed.length)} more.`);
  showList($("wrong"), listed);
  const warnings = shown.wording.warnings.slice(0, PROBLEMS_SHOWN), others = shown.warnings.length - warnings.length;
  showList($("warnings"), others ? [...warnings, `gale-ctl cluster status lists ${formatCount(others)} more.`] : warnings);
  more.hidden = count <= PROBLEMS_SHOWN;
  setContent(more, allProblems ? "Show fewer" : `Show ${formatCount(count - PROBLEMS_SHOWN)} more`);
  document.title = count ? `gale: ${counted(count, "problem")}` : "gale";
  setContent($("standing"), shown.verdict);
  $("verdict").dataset.tone = shown.impact !== "none" ? "bad" : count ? "warn" : "good";
}

// ---- Load balancers and the cluster's traffic

// Adds up a figure of the services. There is no sum while one of them is unknown.
function sum(services, figure) {
  const values = services.map((service) => ratesOf(service)[figure]);
  return !values.length || values.includes(null) ? null : values.reduce((total, value) => total + value);
}

function showOverview(shown) {
  rows($("load-balancers"), shown.load_balancers, (lb) => lb.address, [
    (lb) => [[lb.name], [[lb.name === lb.address ? "" : lb.address.replace(/:\d+$/, ""), lb.version].filter(Boolean).join(" · "), "faint"]],
    (lb) => [[lb.serving, `pill ${TONE[lb.serving] ?? "warn"}`], [lb.drained && lb.serving !== "drained" ? "drained" : "", "warn"]],
    (lb) => [[lb.held_addresses.length ? `holds ${some(lb.held_addresses, 8)}` : ""], [lb.routes && `routes: ${lb.routes}`, lb.routes === "announced" ? "faint" : "warn"],
      [lb.role === "unreachable" ? "" : shown.wording.reasons[lb.address], "faint"]],
    ({ traffic, address }) => (shown.missing_traffic.includes(address) ? ["no figures", "faint"]
      : [[formatBits(traffic.in_bytes === null ? null : traffic.in_bytes + traffic.out_bytes) || "–"], [traffic.open === null ? "" : `${formatCount(traffic.open)} open`, "faint"]]),
  ]);
  setContent($("unheld"), [shown.unheld_addresses.length ? `No load balancer is known to be active for ${some(shown.unheld_addresses)}.` : "", "bad"]);
  const all = shown.services, nat = all.filter((service) => service.mode === "l4");
  facts($("totals"), [
    ["traffic in", [formatBits(sum(all, "in_bytes")) || "–", "in"]],
    ["traffic out", [formatBits(sum(nat, "out_bytes")) || "–", "out"]],
    ["new connections", formatRate(sum(all, "flows")) || "–"],
    ["open connections", formatCount(sum(nat, "open")) || "–"],
  ]);
  setContent($("total-scale"), chart($("total-chart"), TOTAL, true));
  const silent = shown.missing_traffic, history = charts.get(TOTAL);
  const gaps = Object.entries(history?.lacking ?? {}).filter(([address]) => !silent.includes(address) && !isLive());
  setContent($("missing"), [
    [silent.length ? `The figures and charts lack the traffic of ${some(silent.map(nameOf))}, which ${silent.length > 1 ? "do" : "does"} not answer.` : "", "warn"],
    ...gaps.map(([address, ageMs]) => [`The charts lack ${nameOf(address)}${ageMs > history.age_ms ? ` for some time before ${formatClock(history.askedMs - ageMs + 60000)}` : ", which has recorded nothing"}.`, "faint"]),
  ]);
}

// ---- Charts

// Fetches the charts on screen when they are new or outdated. It never delays the other figures.
async function fetchCharts() {
  const isDue = Date.now() - chartsAskedMs > CHARTS_EVERY_MS, wanted = [...drawn].filter((name) => isDue || !charts.has(name));
  if (isAskingCharts || !wanted.length) return;
  isAskingCharts = true;
  if (isDue) chartsAskedMs = Date.now();
  const fetched = isDue ? new Map() : new Map(charts);
  try {
    for (let first = 0; first < wanted.length; first += CHARTS_MAX) {
      const services = wanted.slice(first, first + CHARTS_MAX).join(" ");
      const answer = await (await fetch(`/charts.json?${new URLSearchParams({ services })}`, { signal: AbortSignal.timeout(LATE_MS) })).json();
      for (const [name, points] of Object.entries(answer.points)) fetched.set(name, { ...answer, points, askedMs: Date.now() });
    }
    charts = fetched;
    show(now);
  } catch {
    // The next poll tries again, and says so if gale-lb does not answer.
  }
  isAskingCharts = false;
}

function recordLive(shown) {
  const pointOf = (services) => (sum(services, "in_bytes") === null ? null : [sum(services, "in_bytes"), sum(services, "out_bytes")]);
  const points = [[TOTAL, pointOf(shown.services)], ...shown.services.filter(({ name }) => drawn.has(name)).map((service) => [service.name, pointOf([service])])];
  live = new Map(points.map(([name, point]) => [name, [...(live.get(name) ?? []), point].slice(-LIVE_POINTS)]));
}

const isLive = () => (charts.get(TOTAL)?.points ?? []).filter(Boolean).length < 2;
const chartSteps = () => Math.max(1, (isLive() ? live.get(TOTAL) : charts.get(TOTAL).points).length - 1);
const chartSpan = () => formatDuration((chartSteps() + 1) * (isLive() ? EVERY_MS : charts.get(TOTAL).step_ms));

// Draws inbound and outbound traffic, with a gap where a point is null. It returns the parts of a caption.
function chart(cell, name, hasReplies) {
  drawn.add(name);
  const points = (isLive() ? live.get(name) : charts.get(name)?.points) ?? [], peak = Math.max(0, ...points.flat()), steps = chartSteps();
  let svg = cell.firstElementChild;
  if (!svg) {
    svg = cell.appendChild(document.createElementNS("http://www.w3.org/2000/svg", "svg"));
    for (const [key, value] of Object.entries({ class: "chart", viewBox: "0 0 100 30", preserveAspectRatio: "none", role: "img" })) svg.setAttribute(key, value);
    for (const kind of ["out area", "out line", "in area", "in line"]) svg.appendChild(document.createElementNS(svg.namespaceURI, "path")).setAttribute("class", kind);
  }
  svg.setAttribute("aria-label", `bits per second in and out; the peak was ${formatBits(peak)}`);
  for (const path of svg.children) {
    const side = path.classList.contains("in") ? 0 : 1, isArea = path.classList.contains("area");
    path.setAttribute("d", (side && !hasReplies ? [] : points).map((point, index) => {
      if (!point) return "";
      const x = (100 - (100 * (points.length - 1 - index)) / steps).toFixed(2), y = (29.5 - (28 * point[side]) / (peak || 1)).toFixed(1);
      return `${points[index - 1] ? "" : `M${x},${isArea ? 30 : y}`}L${x},${y}${isArea && !points[index + 1] ? "V30" : ""}`;
    }).join(""));
  }
  return [[`${chartSpan()} ago`], [`peak ${formatBits(peak)}`], ["now"]];
}

// ---- Services

const NO_RATES = { in_bytes: null, out_bytes: null, flows: null, open: null };
const ratesOf = (item) => item.cluster_traffic ?? NO_RATES;
const trafficOf = (service) => ratesOf(service).in_bytes + ratesOf(service).out_bytes;
const isDown = (service) => !service.nodes || service.unanswered !== "" || now.unserved.has(service.name);
const isDegraded = (service) => service.failed > 0 || service.states.some(([state]) => state === "failing" || state === "ejected");
const inOrder = new Intl.Collator("en", { numeric: true }).compare;
const ORDERS = {
  problems: (a, b) => isDown(b) - isDown(a) || b.failed - a.failed || isDegraded(b) - isDegraded(a),
  name: () => 0,
  address: (a, b) => inOrder(endpoints(a)[0], endpoints(b)[0]),
  open: (a, b) => (ratesOf(b).open ?? -1) - (ratesOf(a).open ?? -1),
  flows: (a, b) => ratesOf(b).flows - ratesOf(a).flows,
  traffic: (a, b) => trafficOf(b) - trafficOf(a),
};

// Returns each address of a service together with its ports.
function endpoints(service) {
  const addresses = service.addresses.length ? service.addresses : now.own_addresses.length ? now.own_addresses : ["*"];
  return addresses.map((address) => `${address.includes(":") ? `[${address}]` : address}:${[service.port, ...service.ports].join(",")}`);
}

// Every word must occur in what the service's row says, in the name of a failed member, or be a port in its ranges.
// gale-lb searches the server names, because there may be thousands.
function matches(service, words) {
  const said = [service.name, ...endpoints(service), service.mode, ...service.protocols, ownerOf(service), ...service.failures.map((failure) => failure.member)].join(" ").toLowerCase();
  const inRange = (port) => service.ports.map((range) => range.split("-").map(Number)).some(([first, last]) => first <= port && port <= last);
  return words.every((word) => said.includes(word) || service.found_words.includes(word) || inRange(Number(word)));
}

// Lists the server names that the page has of a service, and counts the others.
function serverNames(service, names = service.server_names) {
  const more = service.server_name_count - names.length;
  return names.join(", ") + (more > 0 ? ` and ${formatCount(more)} more` : "");
}

const nameOf = (address) => now.load_balancers.find((lb) => lb.address === address)?.name ?? address;
const stateText = (state) => now.wording.states[state] ?? state;
const ownerOf = (service) => (service.owner === "lb.toml" ? "" : service.owner);

function showServices(shown) {
  const all = shown.services, order = $("sort").value;
  const down = all.filter(isDown).length, degraded = all.filter((service) => isDegraded(service) && !isDown(service)).length;
  const counts = [[all.length - down - degraded, "up", "good"], [degraded, "degraded", "warn"], [down, "down", "bad"]];
  setContent($("service-counts"), counts.map(([count, state, tone]) => [count ? `${formatCount(count)} ${state}` : "", `pill ${tone}`]));
  const words = $("search").value.toLowerCase().split(" ").filter(Boolean);
  const matching = all.filter((service) => !words.length || matches(service, words)).sort((a, b) => ORDERS[order](a, b) || inOrder(a.name, b.name));
  const listed = matching.slice(0, servicesShown);
  setContent($("matching"), `${words.length ? `${formatCount(matching.length)} of ` : ""}${counted(all.length, "service")}${matching.length > listed.length ? `, ${listed.length} shown` : ""}`);
  $("chart-head").textContent = `last ${chartSpan()}`;
  $("more-services").hidden = matching.length === listed.length;
  setContent($("more-services"), `Show ${formatCount(Math.min(matching.length - listed.length, servicesShown))} more`);
  for (const head of document.querySelectorAll("[data-sort]")) head.ariaSort = head.dataset.sort !== order ? null : ["name", "address"].includes(order) ? "ascending" : "descending";
  rows($("service-rows"), listed, (service) => service.name, [
    (service, cell) => fillName(cell, service),
    (service) => [[some(endpoints(service))], [serverNames(service)],
      [[service.protocols.join(" and "), service.mode, ownerOf(service), some(service.holders.filter(Boolean).map((holder) => `on ${nameOf(holder)}`))].filter(Boolean).join(" · "), "faint"]],
    (service) => memberCounts(service),
    (service) => (service.mode !== "l4" ? ["not counted", "faint"] : formatCount(ratesOf(service).open) || "–"),
    (service) => formatRate(ratesOf(service).flows) || "–",
    (service) => trafficParts(service),
    (service, cell) => void chart(cell, service.name, service.mode === "l4"),
  ]);
}

function fillName(cell, service) {
  cell.parentNode.className = isDown(service) ? "down" : isDegraded(service) ? "degraded" : "";
  if (cell.firstChild) return;
  cell.append(Object.assign(document.createElement("button"), { type: "button", className: "plain", textContent: service.name, onclick: () => choose(service.name) }));
}

function memberCounts(service) {
  return [
    ...service.states.map(([state, count]) => [`${formatCount(count)} ${stateText(state)}`, !count ? "bad" : state === "healthy" ? "" : TONE[state] ?? "warn"]),
    [service.at_limit ? `${formatCount(service.at_limit)} at ${service.at_limit === 1 ? "its" : "their"} limit` : "", "warn"],
    [service.unanswered && `no answers: ${service.unanswered}`, "bad"],
    ...service.remarks.slice(0, NAMES_SHOWN).map((remark) => [remark, "faint"]),
  ];
}

function trafficParts(service) {
  const { in_bytes: inbound, out_bytes: outbound } = ratesOf(service);
  if (inbound === null) return [["–"]];
  return [[`${formatBits(inbound)} in`, "in"], service.mode === "l4" ? [`${formatBits(outbound)} out`, "out"] : ["direct replies", "faint"]];
}

function choose(name) {
  chosen = name;
  showDetails(now);
  $("details").showModal();
  poll();
}

function showDetails(shown) {
  const service = shown.services.find((item) => item.name === chosen);
  const details = service && shown.details?.name === chosen ? shown.details : { settings: {}, members: [], found: null };
  setContent($("details-head"), chosen);
  setContent($("details-state"), service ? memberCounts(service) : ["This service has been removed.", "bad"]);
  facts($("settings"), service ? [["address", endpoints(service).join(", ")], ["protocols", service.protocols.join(", ")],
    ...(service.server_name_count ? [["server names", serverNames(service, details.server_names)]] : []), ...Object.entries(details.settings), ["owner", service.owner]] : []);
  $("details-chart").parentNode.hidden = !service;
  if (service) setContent($("details-scale"), chart($("details-chart"), chosen, service.mode === "l4"));
  setContent($("counted-by"), details.found === null ? "" : `Checks and outages are those that ${shown.name} has seen since it started, on ${formatTime(Date.now() - details.counted_for_ms)}. Connections, bytes, retries and errors are those of the cluster, and each load balancer counts from its own start. Services that share a member's port show the same traffic.`);
  setContent($("members-found"), details.found === null ? "" : counted(details.found, "member") + (details.found > details.members.length ? `; ${details.members.length} are shown, failed ones first` : ""));
  rows($("member-rows"), details.members, (member) => member.name, [
    (member) => [[member.name], [member.address === member.name ? "" : member.address, "faint"], [member.hostnames.join(", "), "faint"]],
    (member) => [[stateText(member.state), TONE[member.state] ?? "warn"], [member.at_limit ? "at its limit" : "", "warn"], [member.priority ? `backup with priority ${member.priority}` : "", "faint"], [member.reason, "faint"]],
    (member) => lastCheckParts(member),
    (member) => formatCount(member.last_check?.failures ?? null) || "–",
    (member) => formatCount(member.outages),
    (member) => (member.outages ? formatDuration(member.downtime_ms) : "none"),
    ({ cluster_totals: totals }) => (!totals ? "–" : [[formatCount(totals.flows)], [counted(totals.errors, "error"), totals.errors ? "warn" : "faint"],
      [service.mode === "l4" ? `${formatCount(totals.retries)} ${totals.retries === 1 ? "retry" : "retries"}` : "", totals.retries ? "warn" : "faint"]]),
    ({ cluster_totals: totals }) => (!totals ? "–" : [[`${formatNumber(totals.in_bytes, "B")} in`, "in"], [service.mode === "l4" ? `${formatNumber(totals.out_bytes, "B")} out` : "", "out"]]),
    (member) => [[formatCount(member.cluster_open) || "–"], [member.max_connections ? `at most ${formatCount(member.max_connections)}` : "", "faint"]],
    (member) => String(member.weight),
  ]);
}

function lastCheckParts({ last_check: check, has_agent: hasAgent, state }) {
  if (!check) return [hasAgent ? "no heartbeat" : ["joining", "failed"].includes(state) ? "no result" : "not checked", "faint"];
  const result = check.took_ms === null ? (check.passed ? "agent is serving" : "agent is not serving") : `${check.passed ? "passed in" : "failed after"} ${formatCount(check.took_ms || 1)} ms`;
  return [[result, check.passed ? "" : "bad"], [`${check.kind}, ${check.age_ms < 1000 ? "just now" : `${formatDuration(check.age_ms)} ago`}`, "faint"]];
}

// ---- Top clients

function showClientsForm(shown) {
  $("clients-form").hidden = !shown.may_rank_clients;
  $("clients-rights").hidden = shown.may_rank_clients;
  const choice = $("clients-service"), names = shown.services.map((service) => service.name).sort(inOrder), kept = choice.value;
  if (!shown.may_rank_clients || choice.dataset.names === names.join(" ")) return;
  choice.dataset.names = names.join(" ");
  choice.replaceChildren(new Option("all", ""), ...names.map((name) => new Option(name, name, false, name === kept)));
}

// Only the button calls this, because sampling costs the load balancers time.
async function sampleClients(event) {
  event.preventDefault();
  if ($("sample").ariaDisabled) return;
  const service = $("clients-service").value;
  $("sample").ariaDisabled = "true"; // A button that is really disabled would lose the focus.
  setContent($("clients-said"), "Sampling…");
  try {
    const answer = await fetch(`/clients.json?${new URLSearchParams({ service })}`, { headers: { "x-gale-order": "1" }, signal: AbortSignal.timeout(2 * LATE_MS) });
    if (!answer.ok) throw new Error((await answer.text()).trim());
    sampled = { ...(await answer.json()), service, time_ms: Date.now() };
    showClients();
  } catch (error) {
    sampled = null;
    showClients();
    setContent($("clients-said"), [`Failed: ${error.message}`, "bad"]);
  }
  $("sample").ariaDisabled = null;
}

function showClients() {
  const clients = sampled?.rankings[$("clients-by").value] ?? [];
  $("client-rows").parentNode.hidden = !clients.length;
  rows($("client-rows"), clients, (client) => client.address, [
    (client) => [[client.address], ...client.limited_by.map((by) => [`${by.enforced ? "limited" : "reported"} by ${by.limit} of ${by.service}`, "warn"])],
    (client) => `${(100 * client.share).toFixed(1)} %`,
    (client) => formatBits(client.per_s.in_bytes),
    (client) => formatBits(client.per_s.out_bytes),
    (client) => formatRate(client.per_s.in_packets + client.per_s.out_packets),
    (client) => formatRate(client.per_s.flows),
  ]);
  if (sampled) setContent($("clients-said"), [
    [clients.length ? "" : `No ${$("clients-by").value} of clients were seen.`],
    [`This is an estimate from ${counted(sampled.samples, "sampled packet")} of ${sampled.service || "all services"}, on ${formatTime(sampled.time_ms)}. Replies in modes l2 and l3 bypass gale, and are not seen.`, "faint"],
    ...Object.entries(sampled.errors).map(([address, error]) => [`${nameOf(address)} is not included: ${error}`, "warn"]),
  ]);
}

// ---- The whole page

function show(shown) {
  $("address").textContent = `on ${shown.name}`;
  drawn = new Set();
  showProblems(shown);
  showOverview(shown);
  showServices(shown);
  if (chosen) showDetails(shown);
  showNodes(shown);
  showClientsForm(shown);
  showEvents(shown);
  showPackets(shown);
  showFacts(shown);
  fetchCharts();
}

function showFacts(shown) {
  const cluster = shown.cluster;
  facts($("facts"), [
    ["Raft roles", shown.load_balancers.map((lb) => `${lb.name} ${lb.role}`).join(", ")], ["term", String(cluster.term)], ["log index", String(cluster.index)],
    ["forwarding updates", String(cluster.generation)], ["configuration", `revision ${cluster.revision}`], ["version", shown.version],
    ["programs", Object.entries(cluster.interfaces).map(([name, how]) => `${name} ${how}`).join(", ") || "not attached"],
    ["nodes", Object.entries(shown.phases).filter(([, count]) => count).map(([phase, count]) => `${count} ${stateText(phase)}`).join(", ") || "none"],
  ]);
}

function showPackets(shown) {
  for (const verdict of shown.cluster_verdicts) if (verdict.notable) droppedMs.set(verdict.name, Date.now());
  const dropping = shown.cluster_verdicts.filter((verdict) => Date.now() - droppedMs.get(verdict.name) < DROPS_SHOWN_MS);
  showList($("drops"), dropping.map((verdict) => [["Packets are dropped", "warn"], [`${verdict.name}: ${verdict.meaning}`], [`${formatRate(verdict.per_s) || "–"}, ${formatCount(verdict.packets)} in all`, "faint"]]));
  rows($("verdicts"), shown.cluster_verdicts, (verdict) => verdict.name, [
    (verdict) => verdict.name,
    (verdict) => [verdict.action, verdict.action === "drop" ? "warn" : ""],
    (verdict) => formatRate(verdict.per_s),
    (verdict) => formatCount(verdict.packets),
    (verdict) => verdict.meaning,
  ]);
}

function showNodes(shown) {
  phases(shown.phases);
  $("found").textContent = counted(shown.found, "node") + (shown.found > shown.nodes.length ? `, ${shown.nodes.length} shown` : "");
  document.body.classList.toggle("watching", !shown.may_order);
  rows($("node-rows"), shown.nodes, (node) => node.name, [
    (node) => [[node.name], [node.addresses.filter((address) => address !== node.name).join(" "), "faint"]],
    (node) => [node.shown_state, TONE[node.state] ?? (node.state.startsWith("failed") ? "bad" : "warn")],
    (node) => formatDuration(Date.now() - node.since_ms),
    (node) => formatCount(ratesOf(node).open),
    (node) => formatRate(ratesOf(node).flows),
    (node) => formatBits(ratesOf(node).in_bytes),
    (node) => String(node.weight),
    (node) => [node.why, node.fails ? counted(node.fails, "failure") : "", node.banned_until_ms ? `until ${formatTime(node.banned_until_ms)}` : ""].filter(Boolean).join("; "),
    (node, cell) => fillDrainButton(cell, node, shown.may_order),
  ]);
  $("rights").textContent = shown.may_order ? `Commands are sent as ${shown.who}.`
    : "This page is read-only. To drain a node, run gale-ctl node drain NAME on any load balancer, or open this page over HTTPS with an operator's certificate (see [tls]).";
}

function showEvents(shown) {
  rows($("event-rows"), shown.wording.events, (event) => event.sequence, [
    (event) => formatTime(event.time_ms),
    (event) => event.text + (event.times > 1 ? ` (${formatCount(event.times)} times since ${formatTime(event.since_ms)})` : ""),
    (event) => event.who,
  ]);
}

function phases(counts) {
  const choice = $("phase");
  if (choice.options.length === 1) for (const phase of Object.keys(counts)) choice.add(new Option(stateText(phase), phase));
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
    const text = (await answer.text()).trim(); // After a success, it ends with the node's phase.
    $("said").textContent = answer.ok ? text.replace(/\w+$/, stateText) : `Failed: ${text}`;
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
  let pauseMs = EVERY_MS;
  try {
    const wanted = new URLSearchParams({ find: $("find").value, phase: $("phase").value, service: chosen, search: $("search").value });
    const answer = await fetch(`/page.json?${wanted}`, { signal: mine.signal });
    if (!answer.ok) throw new Error(`HTTP status ${answer.status}`);
    const shown = await answer.json();
    lastResponseMs = Date.now();
    if (shown.clock_s !== now?.clock_s) recordLive(shown); // Otherwise gale-lb has answered from the same counters again.
    if (!now) pauseMs = EVERY_MS / 2; // The first rates need a second reading.
    shown.unserved = new Set(shown.unserved);
    now = shown;
    show(shown);
  } catch (error) {
    if (request !== mine) return; // A newer request has replaced this one.
  } finally {
    clearTimeout(late);
  }
  if (request === mine) request = null;
  showAge();
  if (!document.hidden) timer = setTimeout(poll, pauseMs);
}

function showAge() {
  const silent = Date.now() - lastResponseMs, lost = silent > 2.5 * EVERY_MS;
  document.body.classList.toggle("lost", lost);
  const text = !lastResponseMs ? "loading" : lost ? `gale-lb does not answer: this data is ${formatDuration(silent)} old` : "live";
  setContent($("age"), [text, lost ? "bad" : lastResponseMs ? "good" : ""]);
  if (lost && lastResponseMs) setContent($("standing"), "The state of the cluster is unknown.");
}

for (const part of document.querySelectorAll("table, thead, tbody, thead tr")) part.setAttribute("role", ROLES[part.tagName]);
for (const head of document.querySelectorAll("thead th")) head.setAttribute("role", "columnheader");
for (const form of document.querySelectorAll("[role=search]")) form.addEventListener("submit", (event) => event.preventDefault());
const redraw = (change) => () => { change(); if (now) show(now); };
const fromTheTop = redraw(() => (servicesShown = SERVICES_STEP));
$("search").addEventListener("input", () => { fromTheTop(); if (now?.services.some((service) => service.server_name_count)) poll(); });
$("sort").addEventListener("change", fromTheTop);
for (const head of document.querySelectorAll("[data-sort]")) head.addEventListener("click", () => { $("sort").value = head.dataset.sort; fromTheTop(); });
$("more-services").addEventListener("click", redraw(() => (servicesShown *= 2)));
$("more-problems").addEventListener("click", redraw(() => (allProblems = !allProblems)));
$("details").addEventListener("close", () => { if (!$("details").open) chosen = ""; });
$("clients-form").addEventListener("submit", sampleClients);
$("clients-by").addEventListener("change", showClients);
$("find").addEventListener("input", () => poll());
$("phase").addEventListener("change", () => poll());
document.addEventListener("visibilitychange", () => (document.hidden ? clearTimeout(timer) : poll()));
setInterval(showAge, 1000);
poll();
