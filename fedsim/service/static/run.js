// The page of one run. It receives a snapshot and then new rounds as they finish.
import { announce, buildQuery, fetchJson, errorNotice, h, showConnectionState } from "./dom.js";
import { addTitles, formatAge, formatMetricValue, metricName, formatDateTime, formatNumber, progressBar, seconds, statusBadge, metricTitle, formatInteger } from "./format.js";
import { clientPanels, graphPanel, participationPanel, linePanels, phasePanel, privacyPanel, stalenessPanel } from "./panels.js";

const MAX_POINTS = 2500;
const AXES = ["virtual_s", "client_updates"];

export function showRun(main, id) {
  const address = `/api/runs/${encodeURIComponent(id)}`;
  const closers = [];
  let closed = false;
  main.replaceChildren(h("p", { className: "quiet" }, "Loading ..."));
  start();
  return () => { closed = true; closers.forEach((close) => close()); showConnectionState(""); };

  async function start() {
    try {
      const [{ content }, styles] = await Promise.all([fetchJson(address), fetchJson(`/api/groups/styles?${buildQuery({ run: id })}`).catch(() => null)]);
      if (!closed) follow(content, styles?.content[id] ?? 0);
    } catch (error) {
      if (closed) return;
      const missing = error.status === 404;
      const text = missing ? new Error("There is no such run in this store.") : error;
      main.replaceChildren(errorNotice(text, missing ? null : start), h("p", {}, h("a", { href: "#/" }, "All runs")));
    }
  }

  function follow(run, style) {
    document.title = `${run.name} · fedsim`;
    const series = new Map();
    const latest = { blocks: { rounds: [], clients: [], share: [] }, phases: {} };
    const title = h("div", { className: "title" });
    const tiles = h("dl", { className: "tiles" });
    const heat = participationPanel(id, latest);
    const phases = phasePanel(id, latest);
    const panels = h("div", { className: "panels" });
    const notices = h("details", { className: "card", hidden: true });
    const view = { x: "round", charts: {}, style };
    const draw = linePanels(id, series, view);
    const drawClients = clientPanels(id);
    let staleness = null;
    let graph = null;
    let privacy = null;
    const axes = h("select", { onchange: () => { view.x = axes.value; draw(panels); } }, h("option", { value: "round" }, "rounds"));
    const controls = h("div", { className: "bar" }, h("label", { className: "field" }, "X axis", axes));
    main.replaceChildren(title, runMetadata(run), tiles, panels, notices, ...detailSections(run));
    renderHeading();

    function renderHeading() {
      title.replaceChildren(h("h1", {}, run.name), statusBadge(run.status, run.updated), h("span", { className: "bar" }));
      title.lastChild.replaceWith(h("a", { href: `#/compare?run=${id}` }, "Compare"), h("a", { href: `${address}/rounds.csv`, download: "" }, "CSV"));
      tiles.replaceChildren(...summaryTiles(run, series, view.charts));
    }

    let source = null;
    function listen() {
      source = new EventSource(`${address}/stream`);
      source.addEventListener("open", () => showConnectionState("live"));
      source.addEventListener("error", () => showConnectionState("reconnecting", true));
      source.addEventListener("snapshot", (event) => {
        const message = JSON.parse(event.data);
        series.clear();
        latest.phases = message.phases;
        applyUpdate(message);
        if (Object.keys(message.phases).length && !phases.node.isConnected) panels.append(phases.node);
        if (phases.node.isConnected) phases.refresh();
        loadParticipation();
      });
      source.addEventListener("rounds", (event) => {
        applyUpdate(JSON.parse(event.data));
        announce(`Round ${run.round}`);
        schedule(loadParticipation, 4000);
        if (Math.max(0, ...[...series.values()].map((one) => one.round.length)) > MAX_POINTS) reconnect();
      });
      source.addEventListener("end", (event) => {
        applyUpdate(JSON.parse(event.data));
        loadParticipation();
        loadStaleness();
        loadPrivacy();
        source.close();
        showConnectionState("");
        const resumed = setInterval(async () => {
          const found = await fetchJson(address).catch(() => null);
          if (found?.content.status === "running") { clearInterval(resumed); listen(); }
        }, 15000);
        closers.push(() => clearInterval(resumed));
      });
    }
    function reconnect() { source.close(); listen(); } // reconnect to get a downsampled snapshot
    listen();
    closers.push(() => source.close());

    function applyUpdate(message) {
      Object.assign(run, { status: message.status, round: message.round, updated: message.updated });
      addTitles(Object.assign(view.charts, message.charts));
      for (const [name, { round, value }] of Object.entries(message.series ?? {})) {
        const known = series.get(name);
        if (!known) { series.set(name, { round, value }); continue; }
        const from = known.round.at(-1) ?? -1;
        const fresh = round.findIndex((one) => one > from);
        if (fresh < 0) continue;
        known.round = [...known.round, ...round.slice(fresh)];
        known.value = [...known.value, ...value.slice(fresh)];
      }
      renderHeading();
      for (const name of AXES.filter((one) => series.has(one) && ![...axes.options].some((option) => option.value === one))) {
        axes.append(h("option", { value: name }, metricName(name)));
        panels.before(controls);
      }
      if (draw(panels)) panels.append(...[graph, heat, phases].map((chart) => chart?.node).filter((node) => node?.isConnected));
    }

    async function loadStaleness() {
      const found = series.has("staleness_mean") ? await fetchJson(address).catch(() => null) : null;
      if (closed || !found?.content.summary.staleness) return;
      run.summary = found.content.summary;
      staleness ??= stalenessPanel(run);
      panels.insertBefore(staleness.node, panels.querySelector(".full"));
      staleness.refresh();
    }

    async function loadPrivacy() {
      const found = series.has("dp_epsilon") ? await fetchJson(address).catch(() => null) : null;
      if (closed || !found?.content.summary.privacy) return;
      run.summary = found.content.summary;
      renderHeading();
      if (new Set(run.summary.privacy.by_probability?.p).size < 2) return;
      privacy ??= privacyPanel(run);
      panels.insertBefore(privacy.node, panels.querySelector(".full"));
      privacy.refresh();
    }

    let waiting = null;
    function schedule(call, delay) { waiting ??= setTimeout(() => { waiting = null; if (!closed) call(); }, delay); }
    closers.push(() => clearTimeout(waiting));

    async function loadClientScores() {
      if (![...series.keys()].some((name) => /^(client|personal)_/.test(name))) return;
      const scores = await fetchJson(`${address}/client-scores`).catch(() => null);
      if (closed || !scores) return;
      if (run.summary.judged?.global_model === "incomplete") {
        for (const plot of scores.content.views) plot.curves = plot.curves.filter((curve) => curve.model !== "client");
      }
      drawClients(panels, scores.content);
    }

    async function loadGraph() {
      const found = series.has("consensus_distance") ? await fetchJson(`${address}/graph`).catch(() => null) : null;
      if (closed || !found?.content) return;
      latest.graph = found.content;
      graph ??= graphPanel(id, latest);
      graph.hint.textContent = `clients colored by the test ${latest.graph.metric} of their own models after round ${formatInteger(latest.graph.round)}`;
      if (!graph.node.isConnected) panels.insertBefore(graph.node, panels.querySelector(".full"));
      graph.refresh();
    }

    async function loadParticipation() {
      loadGraph();
      loadClientScores();
      const [blocks, message] = await Promise.all([fetchJson(`${address}/participation?rows=100&columns=200`), fetchJson(`${address}/notices?limit=200`)]).catch(() => [null, null]);
      if (closed || !blocks) return;
      latest.blocks = blocks.content;
      if (latest.blocks.share.length) {
        if (!heat.node.isConnected) panels.append(heat.node);
        const [high, wide] = [latest.blocks.clients.length - 1, latest.blocks.rounds.length - 1];
        heat.hint.textContent = `share of rounds in which clients took part; ${formatInteger(run.num_clients)} clients grouped into ${high} rows, rounds into ${wide} columns`;
        heat.refresh();
      }
      if (message.content.length) notices.replaceChildren(...noticeTable(message.content));
      notices.hidden = message.content.length === 0;
    }
  }
}

function runMetadata(run) {
  const parts = [`${run.strategy}`, `seed ${run.seed}`, `${formatInteger(run.num_clients)} clients`, `started ${formatDateTime(run.started)}`];
  return h("p", { className: "meta" }, parts.map((part) => h("span", {}, part)), h("span", { className: "mono", title: "run id" }, run.id), run.folder && h("span", { className: "mono" }, run.folder));
}

function summaryTiles(run, series, charts) {
  const last = (name) => series.get(name)?.value.findLast((value) => value !== null);
  const recent = (series.get("round_s")?.value ?? []).slice(-10).filter((value) => value !== null);
  const speed = recent.length ? recent.length / recent.reduce((sum, value) => sum + value, 0) : null;
  const left = speed && run.status === "running" && run.rounds > run.round ? seconds((run.rounds - run.round) / speed) : null;
  const tile = (name, ...content) => h("div", { className: "card tile" }, h("dt", {}, name), h("dd", {}, ...content));
  const found = [tile("Round", h("span", { id: "round" }, formatInteger(run.round)), h("small", {}, ` / ${formatInteger(run.rounds)}`), progressBar(run.round, run.rounds))];
  for (const name of ["personal_accuracy_mean", "test_accuracy", "node_accuracy_mean", "test_loss", "distance", "consensus_distance", "sampling_variance", "objective_tv"]) {
    if (series.has(name)) found.push(tile(metricTitle(name), formatMetricValue(name, last(name)), charts[name]?.averaged && h("small", {}, ` ${charts[name].averaged}`)));
  }
  const missing = !series.has("consensus_distance") && run.summary.sampling_variance?.missing;
  if (missing) found.push(tile(metricTitle("sampling_variance"), "none", h("small", {}, ` ${missing}`)));
  const privacy = run.summary.privacy;
  if (privacy?.withheld) found.push(tile("Epsilon", "none", h("small", {}, ` ${privacy.withheld}`)));
  else if (series.has("dp_epsilon")) {
    const meaning = privacy ? `; for ${privacy.unit}, delta ${privacy.delta}${privacy.not_covered.length ? `; not covered: ${privacy.not_covered.join(", ")}` : ""}` : "";
    const mean = series.has("dp_epsilon_mean") ? `, mean ${formatNumber(last("dp_epsilon_mean"), 3)}` : "";
    found.push(tile("Epsilon", formatNumber(last("dp_epsilon"), 3), h("small", { title: privacy?.neighbors ?? "" }, ` largest${mean}${meaning}`)));
  }
  for (const name of AXES) if (series.has(name)) found.push(tile(metricTitle(name), formatNumber(last(name), 6)));
  if (series.has("cohort_size")) found.push(tile(metricTitle("cohort_size"), formatInteger(last("cohort_size") ?? 0), h("small", {}, ` of ${formatInteger(run.num_clients)}`)));
  if (speed) found.push(tile("Speed", formatNumber(speed, 3), h("small", {}, left ? ` rounds/s, ${left} left` : " rounds/s")));
  else found.push(tile("Updated", formatAge(run.updated)));
  return found;
}

function noticeTable(message) {
  const rows = message.toReversed().map((one) => h("tr", {}, h("td", { className: "num" }, String(one.round)), h("td", {}, one.kind), h("td", { className: "num" }, one.client === null ? "" : String(one.client)), h("td", {}, one.text)));
  const heads = ["Round", "Kind", "Client", "Message"].map((text) => h("th", { scope: "col" }, text));
  return [h("summary", {}, `Warnings and failures (${message.length}${message.length === 200 ? " latest" : ""})`), h("div", { className: "wide", tabindex: "0", role: "region", "aria-label": "Warnings and failures" }, h("table", {}, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, rows)))];
}

function detailSections(run) {
  const facts = { "scenario hash": run.scenario_hash, "schedule hash": run.summary.schedule_hash || run.schedule_hash, "parameters (sha256)": run.summary.params_sha256, store: run.summary.store, ...run.versions };
  const rows = Object.entries(facts).filter(([, value]) => value).map(([name, value]) => h("tr", {}, h("th", { scope: "row" }, name), h("td", { className: "mono" }, String(value))));
  return [
    h("details", { className: "card" }, h("summary", {}, "Resolved scenario"), h("pre", { tabindex: "0" }, run.scenario || "The run recorded no scenario.")),
    h("details", { className: "card" }, h("summary", {}, "Versions and hashes"), h("div", { className: "wide", tabindex: "0", role: "region", "aria-label": "Versions and hashes" }, h("table", {}, h("tbody", {}, rows)))),
  ];
}
