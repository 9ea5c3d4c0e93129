"use strict";
// Draws each figure when it is first seen, and gives the figures of a live page their new columns.
const items = JSON.parse(document.getElementById("items").textContent);
const drawn = new Map(); // by id: the figure's document

async function drawVisible() {
  for (const place of document.querySelectorAll(".plot")) {
    if (drawn.has(place.id) || place.offsetParent === null) continue;
    drawn.set(place.id, null);
    const before = Bokeh.documents.length;
    await Bokeh.embed.embed_item(items[place.id], place.id);
    drawn.set(place.id, Bokeh.documents[before]);
    zoom(place.id, true);
  }
}

// Shows the chosen part of a figure. Unless forced, it leaves one that the reader has zoomed into.
function zoom(id, forced) {
  const figure = drawn.get(id)?.roots()[0];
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
    const figure = drawn.get(button.closest("figure").querySelector(".plot").id)?.roots()[0];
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
    drawing = drawing.then(drawVisible); // in turn, or figures would get each other's documents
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
  for (const [id, sources] of Object.entries(answer.columns)) {
    const doc = drawn.get(id);
    if (!doc) continue;
    for (const [name, columns] of Object.entries(sources)) {
      doc.get_model_by_name(items.source + name).data = columns;
    }
    zoom(id, false);
  }
  setTimeout(follow, items.pause_ms);
}

let drawing = drawVisible();
drawing.then(() => { if (items.live) follow(); });
