// Keeps the page up to date, and switches the theme. Links, forms and confirmations work without this script.
"use strict";

const INTERVAL = 2000; // milliseconds between two updates
const TIMEOUT = 10000; // milliseconds until the node counts as gone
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

async function update() {
  let failure = "";
  try {
    const response = await fetch(location.href, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (response.status === 401) return location.reload();
    if (!page.querySelector("#content")) failure = `replies with status ${response.status}`;
    else {
      patchChildren(document.getElementById("content"), page.getElementById("content"));
      document.title = page.title;
      updated = new Date();
    }
  } catch {
    failure = "does not reply";
  }
  showFailure(failure);
}

function showFailure(failure) {
  const banner = document.getElementById("gone");
  const text = `The node of this page ${failure}. You see the data of ${updated.toLocaleTimeString()}. Trying again…`;
  if (failure && banner.textContent !== text) banner.textContent = text;
  banner.hidden = !failure;
  root.classList.toggle("stale", Boolean(failure));
  showState();
}

const isPaused = () => document.getElementById("live").ariaPressed === "true";

function showState() {
  const state = isPaused() ? "Paused" : root.classList.contains("stale") ? "Offline" : "Live";
  document.querySelector("#live .label").textContent = state;
}

addEventListener("DOMContentLoaded", async () => {
  const live = document.getElementById("live");
  document.getElementById("theme").addEventListener("click", switchTheme);
  live.addEventListener("click", () => {
    live.ariaPressed = String(!isPaused());
    showState();
  });
  addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target.matches("input, select")) return;
    event.preventDefault();
    document.getElementById("search").focus();
  });
  let delay = INTERVAL;
  while ("updates" in document.body.dataset) {
    await new Promise((resolve) => setTimeout(resolve, delay));
    const started = performance.now();
    if (!document.hidden && !isPaused()) await update();
    // A slow search must not keep the store busy.
    if (document.querySelector(".filters")) delay = Math.min(INTERVAL + 10 * (performance.now() - started), TIMEOUT);
  }
});
