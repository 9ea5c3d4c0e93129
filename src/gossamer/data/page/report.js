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
  }
}

for (const input of document.querySelectorAll(".choice input")) {
  input.addEventListener("change", () => {
    for (const part of document.querySelectorAll("[data-group]")) {
      if (part.dataset.group === input.name) part.hidden = part.dataset.choice !== input.value;
    }
    drawing = drawing.then(drawVisible); // in turn, or figures would get each other's documents
  });
}

const title = document.title;

async function follow() {
  let response;
  try {
    response = await fetch("data" + location.search);
  } catch {
    document.title = "(ended) " + title;
    return; // the server has gone: what is shown stays
  }
  if (!response.ok) { // the run cannot be read now: it may have ended, or begin again
    document.title = "(no news) " + title;
    setTimeout(follow, items.pause_ms);
    return;
  }
  document.title = title;
  const answer = await response.json();
  if (answer.shape !== items.shape) return location.reload();
  document.querySelector("[data-live=results]").innerHTML = answer.results;
  for (const [id, sources] of Object.entries(answer.columns)) {
    const doc = drawn.get(id);
    if (!doc) continue;
    for (const [name, columns] of Object.entries(sources)) {
      doc.get_model_by_name(items.source + name).data = columns;
    }
  }
  setTimeout(follow, items.pause_ms);
}

let drawing = drawVisible();
drawing.then(() => { if (items.live) follow(); });
