"use strict";
// Draws each figure when it is first seen, and gives the figures of a live page their new columns.
const items = JSON.parse(document.getElementById("items").textContent);
const drawn = new Map(); // by id: the figure and its sources

function mapValues(object, change) {
  return Object.fromEntries(Object.entries(object).map(([key, value]) => [key, change(value)]));
}

// JSON has no NaN, and Bokeh would draw null as 0.
function withGaps(columns) {
  return mapValues(columns, (values) => values.map((value) => value ?? NaN));
}

// Returns a part of a `Drawing` (report/drawing.py), with Bokeh's objects for models and sources.
function built(part, sources) {
  if (part?.constructor !== Object) return part;
  const { model, ...properties } = mapValues(part, (value) => built(value, sources));
  if ("source" in properties) properties.source = sources[properties.source];
  return model ? new Bokeh[model](properties) : properties;
}

function drawAxis(axis, grid, given) {
  const plain = (text) => new Bokeh.PlainText({ text }); // Bokeh looks for TeX in a string
  axis.setv({
    axis_label: given.label ? plain(given.label) : null,
    axis_label_text_font_style: "normal",
    axis_label_text_font_size: "14px",
    major_label_text_font_size: "12px",
    major_label_overrides: new Map(given.tick_names.map((name, n) => [given.ticks[n], plain(name)])),
  });
  for (const part of ["axis_label_text", "major_label_text", "axis_line", "major_tick_line", "minor_tick_line"]) {
    axis[part + "_color"] = items.ink;
  }
  if (given.ticks) axis.ticker = new Bokeh.FixedTicker({ ticks: given.ticks });
  if (!given.has_exponents) axis.formatter.use_scientific = false;
  grid.setv({ ticker: axis.ticker, grid_line_color: items.ink, grid_line_alpha: 0.25 });
}

// Returns a figure as large as its container, readable on white and on black.
function figureOf(drawing, sources) {
  const figure = Bokeh.Plotting.figure({
    x_range: built(drawing.x.range),
    y_range: built(drawing.y.range),
    x_axis_type: drawing.x.is_logarithmic ? "log" : "auto",
    y_axis_type: drawing.y.is_logarithmic ? "log" : "auto",
    sizing_mode: "stretch_both",
    max_width: drawing.max_width,
    tools: "pan,box_zoom,wheel_zoom,reset,save",
    toolbar_location: "above",
    background_fill_color: null,
    border_fill_color: null,
    outline_line_color: null,
  });
  figure.toolbar.setv({ logo: null, active_drag: null }); // a finger on the page scrolls it
  drawAxis(figure.xaxes[0], figure.xgrids[0], drawing.x);
  drawAxis(figure.yaxes[0], figure.ygrids[0], drawing.y);
  const renderers = drawing.glyphs.map(({ glyph, ...rest }) => {
    const properties = built(rest, sources);
    // Bokeh would take a span's only argument for its position.
    return glyph === "vspan" ? figure.vspan(properties.x, properties) : figure[glyph](properties);
  });
  for (const { glyphs, ...rest } of drawing.hovers) {
    figure.add_tools(new Bokeh.HoverTool({ renderers: glyphs.map((n) => renderers[n]), ...rest }));
  }
  for (const annotation of drawing.annotations) figure.add_layout(built(annotation, sources));
  return figure;
}

async function drawVisible() {
  for (const place of document.querySelectorAll(".plot")) {
    if (drawn.has(place.id) || place.offsetParent === null) continue;
    const sourceOf = (columns) => new Bokeh.ColumnDataSource({ data: withGaps(columns) });
    const sources = mapValues(items.columns[place.id], sourceOf);
    const figure = figureOf(items.drawings[place.id], sources);
    drawn.set(place.id, { figure, sources });
    zoom(place.id, true);
    Bokeh.Plotting.show(figure, place);
    await new Promise((resume) => setTimeout(resume)); // so that the first ones appear at once
  }
}

// Shows the chosen part of a figure. Unless forced, it leaves one that the reader has zoomed into.
function zoom(id, forced) {
  const figure = drawn.get(id)?.figure;
  const part = items.zooms[id]?.[document.querySelector("input[name=show]:checked").value];
  if (!figure || !part) return;
  const ranges = [[figure.x_range, part.x], [figure.y_range, part.y]];
  const moved = ranges.some(([r]) => r.start !== r.reset_start || r.end !== r.reset_end);
  for (const [range, [start, end]] of ranges) {
    range.setv({ reset_start: start, reset_end: end, ...(forced || !moved ? { start, end } : {}) });
  }
  document.getElementById(id).parentElement.querySelector("figcaption").textContent = part.note;
}

for (const button of document.querySelectorAll(".legend button")) {
  button.addEventListener("click", () => {
    const visible = button.ariaPressed === "false";
    button.ariaPressed = String(visible);
    const figure = drawn.get(button.closest("figure").querySelector(".plot").id)?.figure;
    for (const part of figure?.renderers ?? []) {
      if (part.name === button.value) part.visible = visible;
    }
  });
}

for (const input of document.querySelectorAll(".choice input")) {
  input.addEventListener("change", () => {
    for (const part of document.querySelectorAll("[data-group]")) {
      if (part.dataset.group === input.name) part.hidden = part.dataset.choice !== input.value;
    }
    if (input.name === "show") for (const id of drawn.keys()) zoom(id, true);
    drawVisible();
  });
}

const title = document.title;
const noNews = document.getElementById("no-news");
let updated = new Date();

function showNoNews(reason) {
  noNews.textContent = `No news since ${updated.toLocaleString("sv")}: ${reason}`; // ISO's order
  noNews.hidden = false;
}

async function follow() {
  let response;
  try {
    response = await fetch("data" + location.search);
  } catch {
    document.title = "(ended) " + title;
    showNoNews("gossamer watch does not answer");
    return; // the server has gone: what is shown stays
  }
  if (!response.ok) { // the run cannot be read now: it may have ended, or begin again
    document.title = "(no news) " + title;
    showNoNews(await response.text());
    setTimeout(follow, items.pause_ms);
    return;
  }
  document.title = title;
  noNews.hidden = true;
  updated = new Date();
  const answer = await response.json();
  for (const part of document.querySelectorAll("[data-live]")) {
    part.innerHTML = answer[part.dataset.live];
  }
  if (answer.shape !== items.shape) return location.reload();
  items.zooms = answer.zooms;
  items.columns = answer.columns;
  for (const [id, { sources }] of drawn) {
    for (const [name, columns] of Object.entries(items.columns[id])) {
      sources[name].data = withGaps(columns);
    }
    zoom(id, false);
  }
  setTimeout(follow, items.pause_ms);
}

drawVisible();
if (items.live) setTimeout(follow, items.pause_ms);
