// Draws the numbers that `data.py` has computed. Names only reach the page as text nodes, as data of a figure, or as
// PlainText, which Bokeh never reads as TeX.
"use strict";

const COLOURS = ["#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#882255"];
const GREY = "#b9c1cc";
const DASHES = [[], [9, 4], [10, 3, 2, 3], [2, 3]];
const LEVEL_LABEL = {
  text_align: "right",
  x_offset: -4,
  y_offset: -2,
  text_color: "#5a6678",
  background_fill_color: "#fff",
  background_fill_alpha: 0.9,
};
const MARKERS = ["circle", "square", "triangle", "diamond"];
// The colours of small to large errors, as in `fedsim plot --graph`.
const HEAT = [
  "313695",
  "4575b4",
  "74add1",
  "abd9e9",
  "e0f3f8",
  "ffffbf",
  "fee090",
  "fdae61",
  "f46d43",
  "d73027",
  "a50026",
];
const FONT = getComputedStyle(document.body).fontFamily;
const PANELS = 3;
const PINNED_ROWS = 3;
const NAMED = 3; // the busiest edges and the worst nodes under a graph
const STARS = 8; // on a curve that stands out
const SLIDE = { width: 1600, height: 900, zoom: 2 }; // A saved figure has this size, and so much larger type and marks.
const EVEN = 0.7; // If every edge has this share of the largest traffic, the traffic counts as even.

const $ = (id) => document.getElementById(id);
let data = JSON.parse($("data").textContent);
const state = { ticked: new Map(), sorting: null, timer: null, figures: {}, moments: [], graphs: [] };

function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

const decode = (text, Type) => new Type(Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0)).buffer);
const listed = (place) => Array.from(decode(data.pool[place], Float64Array));
const label = (column) => data.columns[column].label;
const colourOf = (item) => COLOURS[item.look] ?? GREY;
const lookOf = (item) => ({
  colour: colourOf(item),
  dash: DASHES[item.look % 4],
  marker: item.standsOut ? "star" : MARKERS[item.look % 4],
  width: item.standsOut ? 4.4 : 2.6,
});
const view = () => data.views.find((one) => one.title === $("view").value) ?? data.views[0];
const choiceOf = (variant) => state.ticked.get(variant.name.replace(/†$/, ""));
const isTicked = (variant) => choiceOf(variant) ?? (variant.look < COLOURS.length && !variant.sameAs);
const ticked = () => view()?.variants.filter(isTicked) ?? [];

function extent(values) {
  const finite = values.filter(Number.isFinite);
  return finite.reduce(([low, high], value) => [Math.min(low, value), Math.max(high, value)], [Infinity, -Infinity]);
}

function number(value, digits = 3) {
  const size = Math.abs(value);
  if (!Number.isFinite(value)) return "–";
  if (size && (size < 1e-3 || size >= 1e15)) return power(value, digits);
  const [unit, suffix] = [
    [1e12, "T"],
    [1e9, "G"],
    [1e6, "M"],
    [1e3, "k"],
  ].find(([unit]) => size >= unit) ?? [1, ""];
  return Number((value / unit).toPrecision(digits)) + suffix;
}

// Errors span many orders of magnitude, for which the suffixes of `number` are unusual.
const power = (value, digits = 3) => value.toExponential(digits - 1).replace(/\.?0*e\+?/, "e");
const errorText = (value) => (value >= 1e3 && Number.isFinite(value) ? power(value) : number(value));
const clockText = (clock) => clock.toLocaleString("en", { maximumFractionDigits: clock < 10 ? 3 : 1 });

// Fills a menu, and keeps what the reader has chosen. A menu without a choice is hidden.
function menu(id, values, name = (value) => value) {
  const select = $(id);
  if (JSON.stringify(values) !== JSON.stringify([...select.options].map((option) => option.value))) {
    const chosen = select.dataset.chosen;
    select.replaceChildren(
      ...values.map((value) => make("option", { value, selected: value === chosen }, name(value))),
    );
  }
  select.parentElement.hidden = values.length < 2;
  return select.value;
}

// Returns the type and the range of an axis.
function axisOf(title, values, isLog, limits = []) {
  let [low, high] = extent(isLog ? values.filter((value) => value > 0) : values);
  if (low > high) [low, high] = [1, 1];
  low = Math.max(low, Math.min(limits[0] ?? low, high));
  high = Math.min(high, Math.max(limits[1] ?? high, low));
  if (isLog) {
    const factor = high > low ? (high / low) ** 0.04 : 1.04;
    return { title, type: "log", range: [low / factor, high * factor] };
  }
  const margin = 0.04 * (high - low || Math.abs(high) || 1);
  return { title, type: "linear", range: [low - margin, high + margin] };
}

// Returns labels with as many digits as the distance of the ticks needs. Bokeh's own would read 2.000e+5 for 200k.
function tickLabels(values, isLog) {
  const gaps = values.slice(1).map((value, k) => value - values[k]);
  const tolerance = (k) => 1e-3 * (gaps[k] ?? gaps.at(-1) ?? Math.abs(values[k]));
  // A linear axis computes its 0 with a rounding error.
  const ticks = values.map((value, k) => (!isLog && Math.abs(value) < tolerance(k) ? 0 : value));
  const isExact = (digits) => ticks.every((tick, k) => Math.abs(tick.toPrecision(digits) - tick) <= tolerance(k));
  let digits = 3;
  while (digits < 16 && !isExact(digits)) digits++;
  const hasTinyTick = ticks.some((tick) => tick && Math.abs(tick) < 1e-3);
  return ticks.map((tick) => (hasTinyTick && tick && tick !== 1 ? power : number)(tick, digits));
}

// Bokeh spaces ticks evenly if a logarithmic axis has under two decades, which leaves its lower half without labels.
function logTicker() {
  const ticker = new Bokeh.LogTicker({ desired_num_ticks: 7 });
  const usual = ticker.get_ticks_no_defaults.bind(ticker);
  ticker.get_ticks_no_defaults = (low, high, ...rest) => {
    if (!(high > 8 * low && high < 300 * low)) return usual(low, high, ...rest);
    const first = Math.floor(Math.log10(low));
    const ticks = [0, 1, 2, 3].flatMap((k) => [1, 2, 5].map((digit) => Number(`${digit}e${first + k}`)));
    return { major: ticks.filter((tick) => tick >= low && tick <= high), minor: [] };
  };
  return ticker;
}

function styleAxis(axis, grid, { title, type, names }, zoom) {
  const doFormat = (values) => (names ? values.map((value) => names[value] ?? "") : tickLabels(values, type === "log"));
  Object.assign(axis, {
    axis_label: new Bokeh.PlainText({ text: title }),
    axis_label_text_font: FONT,
    axis_label_text_font_size: `${13 * zoom}px`,
    axis_label_text_font_style: "normal",
    axis_label_text_color: "#364152",
    major_label_text_font: FONT,
    major_label_text_font_size: `${12 * zoom}px`,
    major_label_text_color: "#5a6678",
    axis_line_color: "#cdd4de",
    major_tick_line_color: "#cdd4de",
    minor_tick_line_color: null,
    major_tick_in: 0,
    formatter: Object.assign(new Bokeh.BasicTickFormatter(), { doFormat }),
  });
  if (names) axis.ticker = grid.ticker = new Bokeh.FixedTicker({ ticks: [...names.keys()] });
  if (type === "log") axis.ticker = grid.ticker = logTicker();
  if (names?.some((name) => name.length > 3) && names.length > 6) axis.major_label_orientation = 0.7;
  grid.grid_line_color = "#eef1f5";
}

function columnsOf(rows, zoom = 1) {
  const names = ["x", "y", "colour", "fill", "dash", "marker", "size", "width", "tip", "text"];
  const cell = (row, name) => (["size", "width"].includes(name) ? zoom * (row[name] ?? 0) : (row[name] ?? 0));
  return Object.fromEntries(names.map((name) => [name, rows.map((row) => cell(row, name))]));
}

// Returns a figure with layers of the form [glyph, rows, properties], and their renderers.
function figureOf(x, y, layers, options, zoom = 1) {
  const figure = Bokeh.Plotting.figure({
    toolbar_location: null,
    outline_line_color: null,
    min_border_right: 20 * zoom,
    min_border_top: 8 * zoom,
    x_axis_type: x.type,
    y_axis_type: y.type,
    x_range: x.range,
    y_range: y.range,
    ...options,
  });
  styleAxis(figure.below[0], figure.center[0], x, zoom);
  styleAxis(figure.left[0], figure.center[1], y, zoom);
  const renderers = layers.map(([glyph, rows, properties]) => {
    const [xs, ys] = ["scatter", "text"].includes(glyph) ? ["x", "y"] : ["xs", "ys"];
    const source = new Bokeh.ColumnDataSource({ data: columnsOf(rows, zoom) });
    const type = glyph === "text" && { text_font_size: `${11 * zoom}px` };
    return figure[glyph]({ [xs]: { field: "x" }, [ys]: { field: "y" }, ...properties, ...type, source });
  });
  return [figure, renderers];
}

const rangesOf = ({ figure, x, y }) => [
  [figure.x_range, x.range],
  [figure.y_range, y.range],
];

function resetZoom(chart) {
  for (const [shown, [start, end]] of rangesOf(chart)) shown.setv({ start, end });
}

// Draws a chart. If the axes have the same meaning, only the rows are replaced, and the reader's zoom stays. A saved
// figure gets a legend with the entries `keys`, and the sentences `notes`.
function plot(id, x, y, layers, keys, notes = []) {
  const key = JSON.stringify([view()?.title, ...[x, y].map(({ range, ...meaning }) => meaning)]);
  const before = state.figures[id];
  if (before?.key === key) {
    const isZoomed = rangesOf(before).some(([shown, [start, end]]) => shown.start !== start || shown.end !== end);
    for (const [k, [, rows]] of layers.entries()) before.sources[k].data = columnsOf(rows);
    Object.assign(before, { x, y, layers, keys, notes });
    if (!isZoomed) resetZoom(before);
    return;
  }
  // A finger must scroll the page.
  const tools = matchMedia("(pointer: coarse)").matches ? [] : [new Bokeh.BoxZoomTool()];
  const [figure, renderers] = figureOf(x, y, layers, { sizing_mode: "stretch_both", tools });
  figure.add_tools(new Bokeh.HoverTool({ tooltips: "@tip", renderers: renderers.slice(-1) }));
  const sources = renderers.map((renderer) => renderer.data_source);
  const chart = { key, figure, x, y, layers, keys, notes, sources };
  // A figure is only replaced when it is complete. Otherwise, quick changes would leave two of them.
  chart.shown = (before?.shown ?? Promise.resolve()).then(async (old) => {
    old?.remove();
    $(id).replaceChildren();
    chart.view = await Bokeh.Plotting.show(figure, $(id));
    return chart.view;
  });
  state.figures[id] = chart;
}

function download(ending, href) {
  const panel = view()?.title ? `-${view().title.replace(/[^\p{L}\p{N}.+-]+/gu, "-")}` : "";
  make("a", { download: `${data.name}${panel}${ending}`, href }).click();
}

// Breaks a long name into lines, between words if possible, so that a legend leaves room for its chart.
const wrapped = (name) => (name.match(/\S.{0,27}(?=\s|$)|\S{1,28}/gu) ?? []).join("\n");

// Saves a chart with its present zoom and a legend, in the size of a slide.
async function saveFigure(id) {
  const { figure: shown, x, y, layers, keys, notes } = state.figures[id];
  const { width, height, zoom } = SLIDE;
  const visible = (axis, { start, end }) => ({ ...axis, range: [start, end] });
  const axes = [visible(x, shown.x_range), visible(y, shown.y_range)];
  const [figure] = figureOf(...axes, layers, { width, height, tools: [], min_border: 16 * zoom }, zoom);
  const items = keys.map(({ name, colour, dash, marker, width }) => {
    const nowhere = { x: [Number.NaN], y: [Number.NaN], line_color: colour };
    const mark = figure.scatter({ ...nowhere, marker, fill_color: colour });
    const line = dash ? [figure.line({ ...nowhere, line_dash: dash, line_width: zoom * width })] : [];
    return new Bokeh.LegendItem({ label: { value: wrapped(name) }, renderers: [...line, mark] });
  });
  const lines = keys.flatMap(({ name }) => wrapped(name).split("\n"));
  const row = Math.min(16 * zoom, Math.floor((0.8 * height) / lines.length));
  const sizes = { label_text_font_size: `${0.75 * row}px`, glyph_width: 2 * row, glyph_height: row, label_height: row };
  figure.add_layout(new Bokeh.Legend({ items, label_text_font: FONT, border_line_color: null, ...sizes }), "right");
  const dagger = keys.some(({ name }) => name.endsWith("†")) ? ["† Better values may lie beyond those tried."] : [];
  if (view()?.title) {
    const text = new Bokeh.PlainText({ text: view().title });
    figure.add_layout(new Bokeh.Title({ text, text_font: FONT, text_font_size: `${14 * zoom}px` }), "above");
  }
  // A title of Bokeh does not wrap.
  for (const text of [...notes, ...dagger].flatMap((note) => note.match(/\S.{0,109}(?=\s|$)|\S+/gu))) {
    const type = { text_font: FONT, text_font_size: `${11 * zoom}px`, text_font_style: "normal" };
    const plain = new Bokeh.PlainText({ text });
    figure.add_layout(new Bokeh.Title({ text: plain, ...type, text_color: "#5a6678" }), "below");
  }
  const stage = make("div", { style: "position: fixed; left: 100vw; top: 0" });
  document.body.append(stage);
  const staged = await Bokeh.Plotting.show(figure, stage);
  if (!staged.is_idle) await new Promise((resolve) => staged.finished.connect(resolve));
  download(`-${id}.png`, staged.export("png").canvas.toDataURL());
  staged.remove();
  stage.remove();
}

const field = (name) => ({ field: name });
const POINTS = { marker: field("marker"), size: field("size"), line_color: field("colour"), fill_color: field("fill") };

function drawCurves() {
  const [metric, cost] = [$("metric").value, $("cost").value];
  const automatic = `${data.columns[cost].log ? "x" : ""}${data.columns[metric].log ? "y" : ""}`;
  const scale = $("scale").value === "auto" ? automatic : $("scale").value;
  const curveOf = (variant) => variant.curves[metric]?.[cost];
  const lineOf = (variant) => {
    const [x, low, y, high] = curveOf(variant).line.map(listed);
    return { ...lookOf(variant), name: variant.name, standsOut: variant.standsOut, x, low, y, high };
  };
  const drawn = view().variants.filter((variant) => curveOf(variant)?.line);
  const lines = drawn.filter(isTicked).map(lineOf).reverse();
  const broken = ticked().flatMap((variant) =>
    (curveOf(variant)?.broken ?? []).map(([x, y], k) => ({
      ...lookOf(variant),
      name: variant.name,
      hasDiverged: curveOf(variant).diverged[k],
      x: listed(x),
      y: listed(y),
    })),
  );
  const { hasStart, higher, notes } = data.columns[metric];
  // An empty chart keeps the axes of all variants.
  const all = lines.length || broken.length ? [...lines, ...broken] : drawn.map(lineOf);
  const costs = all.flatMap((line) => line.x.slice(scale.includes("x") && hasStart ? 1 : 0));
  const x = axisOf(label(cost), costs, scale.includes("x"));
  // A variant without this cost, such as local training against bytes, is a level line at its final value.
  for (const line of lines.filter((line) => line.x.at(-1) === 0)) {
    for (const name of ["low", "y", "high"]) line[name] = [line[name].at(-1), line[name].at(-1)];
    line.x = x.range;
  }
  // The score of an untrained model is far below all others, and would hide their differences.
  const start = (line) => (hasStart && higher && line.y.length > 5 && line.y[0] < line.y[1] ? 1 : 0);
  const values = all.flatMap((line) => [line.y, line.low ?? [], line.high ?? []].flatMap((y) => y.slice(start(line))));
  const y = axisOf(label(metric), values, scale.includes("y"), data.columns[metric].limits);
  const bands = lines.map((line) => {
    // A logarithmic axis has no place for the cost 0.
    const shown = (values) => values.filter((_, k) => x.type !== "log" || line.x[k] > 0);
    return {
      ...line,
      x: [...shown(line.x), ...shown(line.x).reverse()],
      y: [...shown(line.low), ...shown(line.high).reverse()].map((value) =>
        y.type === "log" && value <= 0 ? y.range[0] : value,
      ),
    };
  });
  const point = (line, k, size) => {
    // The seeds may end at different costs, so the last point need not be the median of their final values.
    const median = line.low?.[k] < line.high?.[k] ? ", the median of the seeds at this cost" : "";
    const tip = `${line.name}: ${number(line.y[k])} at ${number(line.x[k])}${median}`;
    return { x: line.x[k], y: line.y[k], colour: line.colour, fill: line.colour, marker: line.marker, size, tip };
  };
  const sizeOf = (line, k) => {
    if (line.standsOut) return k % Math.ceil(line.x.length / STARS) ? 0.5 : 16;
    return line.x.length < 25 ? 6 : 0.5;
  };
  const points = [
    ...lines.flatMap((line) => line.x.map((_, k) => point(line, k, sizeOf(line, k)))),
    ...broken.flatMap((line) => line.x.map((_, k) => point(line, k, 0.5))),
  ];
  const crosses = broken.flatMap((line) => {
    const last = line.y.findLastIndex((value) => value <= y.range[1]);
    return last < 0 || !line.hasDiverged ? [] : [{ ...point(line, last, 13), marker: "x" }];
  });
  const level = [];
  if (metric === data.metrics[0] && view().level !== null) {
    level.push({ x: x.range, y: [view().level, view().level], text: data.levelName });
  }
  if (data.budget?.cost === cost) {
    level.push({ x: [data.budget.amount, data.budget.amount], y: y.range, text: "budget" });
  }
  const levelLabels = level.map((line) => ({ x: line.x[1], y: line.y[0], text: line.text }));
  $("left-out-values").hidden = !(y.type === "log" && values.some((value) => value < 0));
  $("curves").ariaLabel = `${label(metric)} against ${label(cost)}. The table next to it has the final values.`;
  const layers = [
    ["multi_line", level, { line_color: "#8b95a4", line_dash: "12 3 2 3 2 3" }],
    ["patches", bands, { fill_color: field("colour"), fill_alpha: 0.16, line_color: null }],
    ["multi_line", broken, { line_color: field("colour"), line_width: 1.5 }],
    [
      "multi_line",
      lines,
      { line_color: field("colour"), line_dash: field("dash"), line_width: field("width"), line_join: "round" },
    ],
    ["text", levelLabels, { ...LEVEL_LABEL, text: field("text") }],
    ["scatter", crosses, { ...POINTS, line_width: 2.5 }],
    ["scatter", points, POINTS],
  ];
  const keys = new Map([...lines.reverse(), ...broken].map((line) => [line.name, line]));
  $("curve-note").textContent = notes.join(" ");
  plot("curves", x, y, layers, [...keys.values()], [sentenceOnSeeds(ticked()), ...notes]);
}

function sentenceOnSeeds(variants) {
  const [least, most] = extent(variants.map((variant) => variant.seeds).filter(Boolean));
  if (!(most > 1)) return "Each line is one seed.";
  const count = least === most ? most : `${least} to ${most}`;
  return `Lines are medians of ${count} seeds, and bands lie between ${most > 2 ? "their quartiles" : "the two"}.`;
}

// Returns the nodes of a text in which no line breaks inside a word, as at the sign in 1e-6.
const unbroken = (text) =>
  text.split(/([ \n])/).map((word) => (word.trim() ? make("span", { className: "word" }, word) : word));

// Saves the table with all digits. An apostrophe keeps a spreadsheet from reading a text as a formula.
function saveTable([, ...columns], variants) {
  const quoted = (text) => `"${text.replace(/^[=+\-@\t\r]/, "'$&").replaceAll('"', '""')}"`;
  const heads = columns.flatMap(({ title }) => [title, `${title}, lower quartile`, `${title}, upper quartile`]);
  const panel = view().title ? [view().title] : [];
  const rows = variants.map((variant) => [
    ...panel,
    variant.name,
    ...columns.flatMap(({ of }) => {
      const [median, text, , lower, upper] = of(variant) ?? [];
      return [median ?? text, lower, upper];
    }),
  ]);
  const line = (cells) => `${cells.map((cell) => (typeof cell === "string" ? quoted(cell) : cell)).join(",")}\r\n`;
  const text = [[...panel.map(() => "panel"), "variant", ...heads], ...rows].map(line).join("");
  download(".csv", `data:text/csv;charset=utf-8,${encodeURIComponent(`\ufeff${text}`)}`);
}

// Returns the text of a median, with further digits if other medians of its column would look the same.
function distinctText([median, text], cells) {
  const differs = (digits) => (other) => other.toPrecision(digits) !== median.toPrecision(digits);
  const twins = cells.filter((cell) => cell?.[1] === text && cell[0] !== null).map(([other]) => other);
  const others = median === null ? [] : twins.filter(differs(8));
  const digits = others.length && [4, 5, 6, 7, 8].find((digits) => others.every(differs(digits)));
  return digits && Math.abs(median) < 1e3 ? median.toPrecision(digits) : text;
}

function drawTable() {
  const [metric, cost, { level, variants }] = [$("metric").value, $("cost").value, view()];
  const final = (name, title) => ({ title, sign: data.columns[name].higher ? -1 : 1, of: (one) => one.final[name] });
  const asked = (name, title) => ({ ...final(name, title), of: (one) => (one.atBudget ?? one.final)[name] });
  const when = data.budget && ` at ${number(data.budget.amount)} ${label(data.budget.cost)}`;
  const extra = [
    [`${metric}.worst`, "worst tenth"],
    ["epsilon", "ε"],
  ].filter(([name]) => name !== metric && data.columns[name]);
  const toLevel = {
    title: `${label(cost)} to ${number(level)}`,
    sign: 1,
    of: (one) => one.toLevel[cost],
  };
  const hasLevel = level !== null && metric === data.metrics[0];
  const columns = [
    { title: "variant", sign: 1, of: (one) => [one.name] },
    asked(metric, when ? label(metric) + when : `final ${label(metric)}`),
    ...extra.map(([name, title]) => asked(name, title)),
    hasLevel ? toLevel : final(cost, `${label(cost)} in total`),
  ];
  const sorting = columns[state.sorting?.place] ? state.sorting : { place: hasLevel ? columns.length - 1 : 1, turn: 1 };
  const sign = columns[sorting.place].sign * sorting.turn;
  const compare = (first, second) => {
    const [a, b] = [first, second].map((one) => columns[sorting.place].of(one)?.[0] ?? null);
    if (a === null || b === null) return (a === null) - (b === null);
    return sign * (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b);
  };
  const heads = columns.map(({ title }, place) => {
    const isSorted = place === sorting.place;
    const onclick = () => {
      state.sorting = { place, turn: isSorted ? -sorting.turn : 1 };
      drawTable();
      $("ranking").querySelectorAll("button")[place].focus();
    };
    const button = make("button", { type: "button", onclick }, ...unbroken(title));
    const ariaSort = isSorted ? (sign > 0 ? "ascending" : "descending") : null;
    return make("th", { scope: "col", className: place ? "number" : "", ariaSort }, button);
  });
  const sorted = [...variants].sort(compare);
  $("csv").onclick = () => saveTable(columns, sorted);
  const rows = sorted.map((variant) => {
    const onchange = (event) => {
      state.ticked.set(variant.name.replace(/†$/, ""), event.target.checked);
      drawFigures();
    };
    const box = make("input", { type: "checkbox", checked: isTicked(variant), onchange });
    box.style.accentColor = colourOf(variant);
    const cells = columns.slice(1).map(({ of }, place) => {
      const [value, text, quartiles] = of(variant) ?? [null, "–", ""];
      const median = place ? text : distinctText([value, text], variants.map(of));
      const below = quartiles ? [" ", make("small", {}, ...unbroken(quartiles))] : [];
      return make("td", { className: "number" }, ...unbroken(median), ...below);
    });
    const label = variant.sameAs ? `${variant.name} (same as ${variant.sameAs})` : variant.name;
    const head = make("th", { scope: "row" }, make("label", {}, box, label));
    return make("tr", { className: variant.standsOut ? "own" : "" }, head, ...cells);
  });
  $("ranking").replaceChildren(make("thead", {}, make("tr", {}, ...heads)), make("tbody", {}, ...rows));

  // The table is also the legend, so the user's best methods stay at its lower edge until they scroll into view.
  let below = 0;
  for (const row of [...$("ranking").querySelectorAll(".own")].slice(0, PINNED_ROWS).reverse()) {
    Object.assign(row.style, { position: "sticky", bottom: `${below}px` });
    below += row.offsetHeight;
  }
  const frame = $("ranking").parentElement;
  $("more").hidden = frame.scrollHeight <= frame.clientHeight;
  $("more").textContent = `Scroll the table to see all ${variants.length} variants.`;
}

function heat(share) {
  const place = (Number.isNaN(share) ? 1 : Math.min(Math.max(share, 0), 1)) * (HEAT.length - 1);
  const k = Math.min(Math.floor(place), HEAT.length - 2);
  const channel = (colour, at) => parseInt(HEAT[colour].slice(at, at + 2), 16);
  return `rgb(${[0, 2, 4].map((at) => Math.round(channel(k, at) + (place - k) * (channel(k + 1, at) - channel(k, at))))})`;
}

// Returns whether the graphs have the same edges, and each carries about the same traffic on all of them. Next to each
// other, they would only repeat the curves.
function areAlike(graphs) {
  const isEven = ({ edges, bytes }) => {
    const count = decode(edges, Float32Array).length / 2;
    const [least, largest] = extent(Array.from(decode(bytes, Float32Array).subarray(-count)));
    return least >= EVEN * largest;
  };
  return graphs.every((graph) => graph.edges === graphs[0].edges && !graph.byzantine.length && isEven(graph));
}

// Creates a panel for the first variants with frames, and gives the slider all their rounds.
function setUpGraph() {
  const hasFrames = ticked().some((variant) => variant.graph);
  const framed = (hasFrames ? ticked() : (view()?.variants ?? [])).filter((variant) => variant.graph);
  const isOne = framed.length > 1 && areAlike(framed.map((variant) => variant.graph));
  const variants = framed.slice(0, isOne ? 1 : PANELS).sort((a, b) => a.look - b.look);
  $("alike").hidden = !isOne || !hasFrames;
  $("unframed").hidden = hasFrames;
  $("panels").classList.toggle("one", isOne);
  $("graph").hidden = !variants.length;
  state.graphs = variants.map((variant) => {
    const arrays = ["places", "edges", "errors", "bytes"].map((name) => [
      name,
      decode(variant.graph[name], Float32Array),
    ]);
    const [canvas, facts] = [
      make("canvas", { role: "img", ariaLabel: `The graph of ${variant.name}` }),
      make("span", {}),
    ];
    const title = make("strong", {}, variant.name);
    title.style.color = colourOf(variant);
    const extremes = make("p", { className: "note" });
    const figure = make("figure", {}, make("figcaption", {}, title, facts), canvas, extremes);
    return { ...variant.graph, ...Object.fromEntries(arrays), canvas, facts, extremes, figure };
  });
  $("panels").replaceChildren(...state.graphs.map((graph) => graph.figure));
  if (!variants.length) return;
  // A slider at its end follows a study that runs.
  const slider = $("slider");
  const wanted = Number(slider.value) < state.moments.length - 1 ? state.moments[slider.value] : Infinity;
  state.moments = [...new Set(state.graphs.flatMap((graph) => graph.clock))].sort((a, b) => a - b);
  slider.max = state.moments.length - 1;
  slider.value = state.moments.findLastIndex((moment) => moment <= wanted);
  drawGraphs();
}

function drawGraphs() {
  if (!state.graphs.length) return;
  const moment = state.moments[$("slider").value];
  const frames = state.graphs.map((graph) => {
    const k = Math.max(
      graph.clock.findLastIndex((clock) => clock <= moment),
      0,
    );
    const [n, m] = [graph.places.length / 2, graph.edges.length / 2];
    const earlier = (value, e) => (k && $("traffic").value === "step" ? value - graph.bytes[(k - 1) * m + e] : value);
    const errors = graph.errors.subarray(k * n, (k + 1) * n);
    const honest = Array.from(errors).filter((_, node) => !graph.byzantine.includes(node));
    return { k, errors, honest, bytes: Array.from(graph.bytes.subarray(k * m, (k + 1) * m), earlier) };
  });
  const isWhole = $("span").value === "run";
  let [low, high] = extent(
    isWhole ? state.graphs.flatMap((graph) => graph.span) : frames.flatMap((frame) => frame.honest),
  );
  if (!(high - low > 0.01)) [low, high] = low > high ? [0, 1] : [low - 0.5, high + 0.5];
  const most = extent(frames.flatMap((frame) => frame.bytes))[1];
  // If all edges of each graph carry about the same traffic, thin lines show as much as thick ones.
  const isEven = frames.map((frame) => extent(frame.bytes)).every(([least, largest]) => least >= EVEN * largest);
  state.graphs.forEach((graph, place) => {
    const { k, honest } = frames[place];
    const mean = honest.reduce((sum, error) => sum + 10 ** error, 0) / honest.length;
    // Runs have their frames at different moments, and some end earlier.
    const when = moment === graph.clock[k] ? "" : ` (${graph.unit}\u00a0${clockText(graph.clock[k])})`;
    graph.facts.textContent = `mean error ${errorText(mean)}, ${number(graph.spent[k])} ${graph.cost}${when}`;
    graph.extremes.replaceChildren(...unbroken(extremesText(graph, frames[place])));
    paint(graph, frames[place], (error) => heat((error - low) / (high - low)), most, isEven);
  });
  const distinct = (name) => [...new Set(state.graphs.map((graph) => graph[name]))].join(" or ");
  $("moment").textContent = `${distinct("unit")} ${clockText(moment)}`;
  const [title, bar, ticks] = $("colours").children;
  title.textContent = `colour: ${distinct("label")}`;
  bar.style.background = `linear-gradient(to right, ${HEAT.map((colour) => `#${colour}`)})`;
  const rounded = (share) => errorText(Number((10 ** (low + share * (high - low))).toPrecision(2)));
  ticks.replaceChildren(...[0, 0.5, 1].map((share) => make("span", {}, rounded(share))));
  const cross = state.graphs.some((graph) => graph.byzantine.length) ? " A cross marks a Byzantine node." : "";
  $("graph-note").textContent =
    `Width: traffic, up to ${number(most)} bytes on an edge. Seed ${distinct("seed")}.${cross}`;
}

const nodeName = (graph, node) => graph.names[node] ?? node;
const endsOf = (graph, e) => [graph.edges[2 * e], graph.edges[2 * e + 1]];
const edgeName = (graph, e) => `${nodeName(graph, endsOf(graph, e)[0])} – ${nodeName(graph, endsOf(graph, e)[1])}`;

// Names the busiest edges and the worst honest nodes of a frame, for readers without a mouse.
function extremesText(graph, { bytes, errors }) {
  // An error that is not a number is the worst.
  const size = (value) => (Number.isNaN(value) ? Infinity : value);
  const descending = (values) => [...values.keys()].sort((a, b) => size(values[b]) - size(values[a]) || 0);
  const [least, most] = extent(bytes);
  const edges = descending(bytes).slice(0, NAMED);
  const nodes = descending(errors).filter((node) => !graph.byzantine.includes(node));
  const busiest = edges.map((e) => `${edgeName(graph, e)} (${number(bytes[e])} bytes)`);
  const worst = nodes.slice(0, NAMED).map((node) => `${nodeName(graph, node)} (${errorText(10 ** errors[node])})`);
  const list = (items) => items.map((item) => item.replaceAll(" ", "\u00a0")).join(", ");
  let traffic = least === most ? `Each edge has ${number(most)} bytes.` : `Busiest edges: ${list(busiest)}.`;
  if (graph.bypassesEdges) traffic = "This method sends its bytes without using the edges, as in a sum over all nodes.";
  const [highest, lowest] = [nodes[0], nodes.at(-1)].map((node) => errorText(10 ** errors[node]));
  const ofNodes = highest === lowest ? `Each node has the error ${highest}.` : `Worst nodes: ${list(worst)}.`;
  return `${bytes.length ? traffic : ""}\n${ofNodes}`.trim();
}

// Draws one frame on the canvas of a panel. A canvas keeps the slider fast for thousands of edges.
function paint(graph, frame, colour, most, isEven) {
  const { canvas, places, edges } = graph;
  const [width, height, n] = [canvas.clientWidth, canvas.clientHeight, places.length / 2];
  [canvas.width, canvas.height] = [width * devicePixelRatio, height * devicePixelRatio];
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  const radius = Math.min(Math.max((0.15 * Math.min(width, height)) / Math.sqrt(n), 1.5), 11);
  const [xs, ys] = [0, 1].map((axis) => Array.from({ length: n }, (_, node) => places[2 * node + axis]));
  const [[left, right], [bottom, top]] = [extent(xs), extent(ys)];
  const room = (size, span) => (size - 4 * radius - 8) / (span || 1e-9);
  const zoom = Math.min(room(width, right - left), room(height, top - bottom));
  const at = (node) => [
    width / 2 + zoom * (xs[node] - (left + right) / 2),
    height / 2 - zoom * (ys[node] - (bottom + top) / 2),
  ];
  pen.lineCap = "round";
  frame.bytes.forEach((bytes, e) => {
    const share = most > 0 ? bytes / most : 0;
    pen.strokeStyle = `rgba(70, 84, 104, ${isEven ? 0.5 : 0.18 + 0.56 * Math.sqrt(share)})`;
    pen.lineWidth = 0.5 + (isEven ? 0.22 : 0.9) * radius * share;
    pen.beginPath();
    pen.moveTo(...at(edges[2 * e]));
    pen.lineTo(...at(edges[2 * e + 1]));
    pen.stroke();
  });
  const dot = (node, size, fill, outline) => {
    [pen.fillStyle, pen.strokeStyle, pen.lineWidth] = [fill, outline, size / 8];
    pen.beginPath();
    pen.arc(...at(node), size, 0, 2 * Math.PI);
    pen.fill();
    pen.stroke();
  };
  for (const [node, error] of frame.errors.entries()) dot(node, radius, colour(error), "#2b3440");
  Object.assign(pen, { textAlign: "center", textBaseline: "middle", font: `12px ${FONT}` });
  if (n <= 24) {
    pen.fillStyle = "#16202c";
    for (const node of xs.keys()) {
      pen.fillText(nodeName(graph, node), Math.min(Math.max(at(node)[0], 30), width - 30), at(node)[1] - radius - 6);
    }
  }
  for (const node of graph.byzantine) {
    const [[x, y], arm] = [at(node), 0.6 * radius + 1];
    dot(node, 1.3 * radius + 2, "#000", "#fff");
    pen.lineWidth = 2;
    pen.stroke(new Path2D(`M${x - arm} ${y - arm}l${2 * arm} ${2 * arm}m0 ${-2 * arm}l${-2 * arm} ${2 * arm}`));
  }
  canvas.onmousemove = ({ offsetX, offsetY }) => {
    graph.pointer = { offsetX, offsetY };
    const toNodes = xs.map((_, node) => Math.hypot(at(node)[0] - offsetX, at(node)[1] - offsetY));
    const toEdges = frame.bytes.map((_, e) => distanceToLine([offsetX, offsetY], ...endsOf(graph, e).map(at)));
    const node = nearest(toNodes, radius + 2);
    const edge = nearest(toEdges, 5);
    canvas.title = edge < 0 ? "" : `edge ${edgeName(graph, edge)}: ${number(frame.bytes[edge])} bytes`;
    if (node >= 0) canvas.title = `node ${nodeName(graph, node)}: ${errorText(10 ** frame.errors[node])}`;
  };
  if (graph.pointer) canvas.onmousemove(graph.pointer); // The frame may change under a resting mouse.
}

// Returns the index of the least distance within reach, or -1. In a tie, the last item is painted on top.
function nearest(distances, reach) {
  const [least] = extent(distances);
  return least <= reach ? distances.lastIndexOf(least) : -1;
}

function distanceToLine([x, y], [x0, y0], [x1, y1]) {
  const [dx, dy] = [x1 - x0, y1 - y0];
  const share = Math.min(Math.max(((x - x0) * dx + (y - y0) * dy) / (dx * dx + dy * dy), 0), 1);
  return Math.hypot(x0 + share * dx - x, y0 + share * dy - y);
}

function togglePlay() {
  const slider = $("slider");
  const isAtEnd = () => Number(slider.value) >= Number(slider.max);
  if (state.timer) {
    state.timer = clearInterval(state.timer);
  } else {
    if (isAtEnd()) slider.value = 0;
    const step = () => {
      slider.stepUp();
      drawGraphs();
      if (isAtEnd()) togglePlay();
    };
    state.timer = setInterval(step, Math.min(400, 7000 / state.moments.length));
  }
  $("play").textContent = state.timer ? "Pause" : "Play";
}

function drawClients() {
  const first = ticked().find((variant) => variant.clients);
  $("clients").hidden = !first;
  if (!first) return;
  const { names, metrics, count } = first.clients;
  const keys = Object.keys(metrics).sort((a, b) => (b === data.metrics[0]) - (a === data.metrics[0]));
  const metric = menu("client-metric", keys, (name) => metrics[name].label);
  const variants = ticked().filter((one) => one.clients?.count === count && one.clients.metrics[metric]);
  const values = variants.map((variant) => listed(variant.clients.metrics[metric].values));
  const sign = metrics[metric].higher ? 1 : -1;
  const order = names.map((_, client) => client).sort((a, b) => sign * (values[0][a] - values[0][b]));
  const described = (clients, client) => `client ${clients.names[client]} (${clients.records[client]} records)`;
  const points = variants.flatMap((variant, k) =>
    order.map((client, place) => ({
      ...lookOf(variant),
      fill: colourOf(variant),
      x: place + (0.5 * (k + 0.5)) / variants.length - 0.25,
      y: values[k][client],
      size: names.length > 60 ? 4 : 9,
      tip: `${variant.name}, ${described(variant.clients, client)}: ${number(values[k][client])}`,
    })),
  );
  const x = { title: "client, the worst first", type: "linear", range: [-0.7, names.length - 0.3] };
  if (names.length <= 40) x.names = order.map((client) => names[client]);
  plot(
    "client-chart",
    x,
    axisOf(metrics[metric].label, values.flat(), false),
    [["scatter", points, POINTS]],
    variants.map(keyOfPoints),
  );
  const some = names.length < count ? ` The figure shows ${names.length} of ${count} clients.` : "";
  const seed = [...new Set(variants.map((variant) => variant.clients.seed))].join(" or ");
  $("client-note").replaceChildren(...legend(variants), `Seed ${seed}, in the order of ${first.name}.${some}`);
}

const keyOfPoints = (item) => ({ ...lookOf(item), name: item.name, dash: null });

function legend(items) {
  return items.map((item) => {
    const entry = make("span", {}, `${"●■▲◆"[item.look % 4]}\u00a0${item.name}\u2003`);
    entry.style.color = colourOf(item);
    return entry;
  });
}

function drawTuning() {
  $("tuning").hidden = !data.tuning;
  if (!data.tuning) return;
  const { isSearch } = data.tuning;
  const isHidden = (cell) => {
    const variant = view()?.variants.find((one) => one.method === cell.method);
    // A grid shows all of its cells until the reader hides one.
    return Boolean(variant) && (isSearch ? !isTicked(variant) : choiceOf(variant) === false);
  };
  const visible = data.tuning.cells.filter(
    (cell) => (!cell.view || !view()?.title || cell.view === view().title) && !isHidden(cell),
  );
  const isMissed = visible.every((cell) => cell.value === null) && visible.some((cell) => cell.ifMissed !== null);
  const cells = isMissed ? visible.map((cell) => ({ ...cell, value: cell.ifMissed })) : visible;
  const { label, higher } = isMissed ? data.tuning.ifMissed : data.tuning.value;
  const unticked = new Set(data.tuning.cells.filter(isHidden).map((cell) => cell.variant));
  for (const head of $("choices").querySelectorAll("tbody th")) {
    head.parentElement.hidden = unticked.has(head.textContent.replace(/†?(, seed \d+)?$/, ""));
  }
  const keys = [...new Set([...cells, ...data.tuning.cells].flatMap((cell) => Object.keys(cell.values)))];
  // The chart opens on the first key, which should have several values.
  const isFixed = (key) => new Set(cells.filter((cell) => key in cell.values).map((cell) => cell.values[key])).size < 2;
  keys.sort((a, b) => isFixed(a) - isFixed(b));
  const key = menu("parameter", [...keys, ...(isSearch ? ["trial"] : [])]);
  const placeOf = (cell) => (key === "trial" ? cell.trial : cell.values[key]);
  const shown = cells.filter((cell) => placeOf(cell) !== undefined);
  const places = shown.map(placeOf);
  const names = places.some((place) => typeof place !== "number") ? [...new Set(places.map(String))] : null;
  const x = names
    ? { title: key, type: "linear", range: [-0.6, names.length - 0.4], names }
    : axisOf(key, places, key !== "trial" && extent(places)[0] > 0 && extent(places)[1] > 20 * extent(places)[0]);
  // Cells that are far worse than most would hide the differences between the good ones. They are drawn at the border.
  const values = shown
    .map((cell) => cell.value)
    .filter(Number.isFinite)
    .sort((a, b) => a - b);
  const top = !higher && values[0] > 0 ? 100 * values[values.length >> 1] : null;
  const y = axisOf(
    label,
    values.filter((value) => !top || value <= top),
    !higher && values[0] > 0,
  );
  const points = shown.map((cell) => {
    const isOff = cell.value === null || cell.value > y.range[1];
    const settings = Object.entries(cell.values).map(([name, value]) => `${name} = ${value}`);
    const result = cell.value === null ? cell.failure || "too slow for a value" : number(cell.value);
    return {
      ...lookOf({ look: cell.look }),
      ...(isOff && { marker: cell.failure ? "x" : "cross" }),
      isOff,
      x: names ? names.indexOf(String(placeOf(cell))) : placeOf(cell),
      y: isOff ? y.range[higher ? 0 : 1] : cell.value,
      fill: cell.pruned ? "#fff" : colourOf(cell),
      size: isOff ? 13 : 9,
      tip: `${cell.variant}, ${settings.join(", ")}: ${result}${cell.pruned ? " (pruned)" : ""}`,
    };
  });
  // Crosses and rings need some room at the borders.
  const [low, high] = y.range;
  y.range =
    y.type === "log"
      ? [low / (high / low) ** 0.05, high * (high / low) ** 0.05]
      : [1.05 * low - 0.05 * high, 1.05 * high - 0.05 * low];
  const rings = points.filter((_, k) => shown[k].selected).map((point) => ({ ...point, size: 21 }));
  const methods = [...new Map(shown.map(({ method, look }) => [method, { name: method, look }])).values()];
  // If nothing else varies, a line joins the cells of a variant.
  const joined = keys.length > 1 || names || key === "trial" ? [] : new Set(shown.map((cell) => cell.variant));
  const lines = [...joined].map((variant) => {
    const isOwn = (point, k) => shown[k].variant === variant && !shown[k].pruned && !point.isOff;
    const own = points.filter(isOwn).sort((a, b) => a.x - b.x);
    const colour = new Set(own.map((point) => point.colour)).size === 1 ? own[0].colour : GREY;
    return { colour, x: own.map((point) => point.x), y: own.map((point) => point.y) };
  });
  const layers = [
    ["multi_line", lines, { line_color: field("colour"), line_alpha: 0.45, line_width: 1.5 }],
    ["scatter", rings, { size: field("size"), fill_color: null, line_color: field("colour"), line_width: 2 }],
    ["scatter", points, { ...POINTS, fill_alpha: 0.8, line_width: 1.3 }],
  ];
  const notes = [
    isMissed && "No cell has reached the target, so these values decided.",
    rings.length && "A ring marks the selected cell.",
    shown.some((cell) => cell.pruned) && "Hollow cells were pruned, and show their value then.",
    points.some((point) => point.marker === "x") && "A cross (×) has runs that diverged or failed.",
    points.some((point) => point.marker === "cross") && "A plus sign (+) was too slow, or is off the scale.",
  ].filter(Boolean);
  plot("tuning-chart", x, y, layers, methods.map(keyOfPoints), notes);
  $("tuning-note").replaceChildren(...legend(methods), notes.join(" "));
}

function drawFigures() {
  if (view()) drawCurves();
  setUpGraph();
  drawClients();
  drawTuning();
}

function draw() {
  $("results").hidden = !data.views.length;
  const title = menu(
    "view",
    data.views.map((one) => one.title),
  );
  const headlines = [...document.querySelectorAll("[data-view]")];
  const headline = headlines.find((one) => one.dataset.view === title) ?? headlines[0];
  for (const one of headlines) one.hidden = one !== headline;
  menu("metric", data.metrics, label);
  menu("cost", data.costs, label);
  if (view()) drawTable();
  drawFigures();
}

function update(next) {
  // These fragments come from fedsim's templates, which escape all names.
  const opened = [...document.querySelectorAll("#details > details[open]")].map((one) => one.id);
  for (const [id, text] of Object.entries(next.html)) if (text !== data.html[id]) $(id).innerHTML = text;
  for (const id of opened) $(id)?.setAttribute("open", "");
  data = next;
  draw();
}

async function follow(version) {
  try {
    const response = await fetch("data", { headers: version ? { "If-None-Match": version } : {} });
    if (response.status === 200) {
      update(await response.json());
      version = response.headers.get("ETag");
    }
    $("offline").hidden = response.status < 400;
  } catch (error) {
    if (!(error instanceof TypeError && /fetch|network|load failed/i.test(error.message))) throw error;
    $("offline").hidden = false;
  }
  setTimeout(follow, 2000, version);
}

const SCALES = { auto: "automatic", none: "linear", y: "log y", x: "log x", xy: "log x and y" };
menu("scale", Object.keys(SCALES), (name) => SCALES[name]);
menu("span", ["run", "moment"], (name) => (name === "run" ? "the whole run" : "this moment"));
menu("traffic", ["total", "step"], (name) => (name === "total" ? "bytes so far" : "the last step"));
for (const select of document.querySelectorAll("select")) {
  select.onchange = () => {
    select.dataset.chosen = select.value;
    draw();
  };
}
for (const button of document.querySelectorAll("[data-save]")) button.onclick = () => saveFigure(button.dataset.save);
for (const button of document.querySelectorAll("[data-reset]")) {
  button.onclick = () => resetZoom(state.figures[button.dataset.reset]);
}
$("slider").oninput = drawGraphs;
$("play").onclick = togglePlay;
addEventListener("resize", drawGraphs);
addEventListener("beforeprint", () => {
  for (const details of document.querySelectorAll("#details > details:not([open])")) {
    details.open = true;
    addEventListener("afterprint", () => details.removeAttribute("open"), { once: true });
  }
  // Bokeh would only adapt its charts to the paper after the print, so it gets copies of them.
  for (const [id, { view }] of Object.entries(state.figures)) {
    $(id).querySelector(":scope > canvas")?.remove();
    if (view) $(id).append(Object.assign(view.export("png").canvas, { style: "" }));
  }
});
draw();
if (document.body.dataset.live === "server") setTimeout(follow, 2000);
if (document.body.dataset.live === "notebook")
  addEventListener("message", (event) => event.source === parent && event.data?.pool && update(event.data));
