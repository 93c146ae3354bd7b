// Keeps the page up to date, and switches the theme. Links, forms and confirmations work without this script.
"use strict";

const INTERVAL = 2000; // milliseconds between two updates
const PATIENCE = 3000; // milliseconds after which the page says that the node does not reply
const TIMEOUT = 10000; // milliseconds after which an update is given up
const root = document.documentElement;

// This runs before the first paint, so the page does not flash in the other theme.
if (localStorage.castyTheme) root.dataset.theme = localStorage.castyTheme;

function switchTheme() {
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (root.dataset.theme || preferred) === "dark" ? "light" : "dark";
  root.dataset.theme = next;
  localStorage.castyTheme = next === preferred ? "" : next;
}

function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.containsNode(node, true);
}

const hasOpenQuestion = (node) => node.contains(document.querySelector(":popover-open"));

// A node loses its focus and its selection when it is moved.
const isInUse = (node) => node.contains(document.activeElement) || isSelected(node) || hasOpenQuestion(node);

// Makes `old` equal to `fresh`, and keeps the nodes that both have. The user owns the attribute `open`.
function patch(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data && !isSelected(old)) old.data = fresh.data;
    return;
  }
  if (old.matches(":popover-open")) return; // the user confirms what they have read
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  patchChildren(old, fresh);
}

// Children match by their tag and their `data-key`, and otherwise by their order.
function patchChildren(old, fresh) {
  const key = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;
  const unused = Map.groupBy(old.childNodes, key);
  const wanted = [...fresh.childNodes].map((node) => {
    const match = unused.get(key(node))?.shift();
    if (match) patch(match, node);
    return match ?? node;
  });
  // In a busy list, a row may leave the page while the user reads its question.
  for (const node of [...unused.values()].flat()) if (!hasOpenQuestion(node)) node.remove();
  let cursor = old.firstChild;
  for (const node of wanted) {
    if (node === cursor || (node.parentNode === old && isInUse(node))) cursor = node.nextSibling;
    else old.insertBefore(node, cursor);
  }
}

let updated = new Date();
let failure = "";
let interruptions = 0; // how often the page was paused, resumed, hidden or shown
let caughtUp = 0; // how many of these came before the request for the data that the page shows

async function update() {
  const interruptionsBefore = interruptions;
  const overdue = setTimeout(() => {
    failure ||= "does not reply";
    showState();
  }, PATIENCE);
  try {
    const options = { cache: "no-store", headers: { "Casty-Update": "true" }, signal: AbortSignal.timeout(TIMEOUT) };
    const response = await fetch(location.href, options);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (response.status === 401) return location.reload();
    if (!page.querySelector("#content")) failure = `replies with status ${response.status}`;
    else {
      patch(document.getElementById("content"), page.getElementById("content"));
      document.title = page.title;
      updated = new Date();
      failure = "";
      caughtUp = interruptionsBefore;
    }
  } catch {
    failure = "does not reply";
  }
  clearTimeout(overdue);
  showState();
}

const isPaused = () => document.getElementById("live").ariaPressed === "true";

function showState() {
  const banner = document.getElementById("gone");
  const age = `You see the data of ${updated.toLocaleTimeString()}.`;
  const text = isPaused() ? `The updates are paused. ${age}` : `The node of this page ${failure}. ${age} Trying again…`;
  banner.hidden = !failure && !isPaused();
  if (!banner.hidden && banner.textContent !== text) banner.textContent = text;
  banner.classList.toggle("paused", isPaused());
  root.classList.toggle("stale", Boolean(failure));

  const current = caughtUp < interruptions ? "Updating" : document.getElementById("content").dataset.state;
  const state = isPaused() ? "Paused" : failure ? "Offline" : current;
  const live = document.getElementById("live");
  live.querySelector(".label").textContent = state;
  live.classList.toggle("good", state === "Live");
  live.classList.toggle("bad", state !== "Live");
  live.classList.toggle("quiet", state === "Paused" || state === "Updating");
}

// A limit has either a number or the choice "No limit". `changed` is the control that the user has just changed.
function syncLimit(limit, changed) {
  const [number, unlimited] = limit.querySelectorAll("input");
  if (changed === number) unlimited.checked = false;
  if (unlimited.checked) number.value = "";
  number.required = !unlimited.checked;
}

addEventListener("input", ({ target }) => target.closest(".limit") && syncLimit(target.closest(".limit"), target));

// A question opens with the real values, and not with those that were typed before.
addEventListener("beforetoggle", ({ target, newState }) => {
  if (newState !== "open" || !target.matches(".question")) return;
  target.querySelector("form").reset();
  for (const limit of target.querySelectorAll(".limit")) syncLimit(limit);
}, true);

// Tab stays inside an open question. As in any form, it selects the value of a field, so that typing replaces that.
addEventListener("keydown", (event) => {
  const controls = [...document.querySelectorAll(":popover-open :is(button, input:not([type=hidden]))")];
  if (event.key !== "Tab" || !controls.length) return;
  event.preventDefault();
  const next = controls.at((controls.indexOf(document.activeElement) + (event.shiftKey ? -1 : 1)) % controls.length);
  next.focus();
  next.select?.();
});

// The browser may keep a page for its button "Back", with old data, used forms, and a session that has ended.
addEventListener("pageshow", (event) => event.persisted && location.reload());

async function keepUpToDate() {
  let nextUpdate = Promise.withResolvers();
  function catchUp() {
    interruptions += 1;
    showState();
    nextUpdate.resolve();
  }
  const live = document.getElementById("live");
  live.addEventListener("click", () => {
    live.ariaPressed = String(!isPaused());
    catchUp();
  });
  document.addEventListener("visibilitychange", catchUp);

  let delay = INTERVAL;
  while (true) {
    setTimeout(nextUpdate.resolve, delay);
    await nextUpdate.promise;
    nextUpdate = Promise.withResolvers();
    const started = performance.now();
    if (!document.hidden && !isPaused()) await update();
    // A slow search must not keep the store busy.
    if (document.querySelector(".filters")) delay = Math.min(INTERVAL + 10 * (performance.now() - started), TIMEOUT);
  }
}

addEventListener("DOMContentLoaded", () => {
  document.getElementById("theme").addEventListener("click", switchTheme);
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.matches("input, select")) return;
    event.preventDefault();
    document.getElementById("search").focus();
  });
  if ("updates" in document.body.dataset) keepUpToDate();
});
