// Keeps a page current: refetches it and patches the DOM, which preserves focus, scroll position and typed text.
"use strict";

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 25000;
const content = document.getElementById("content");
const pause = document.getElementById("pause");

function update(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.isEqualNode(fresh) || old.nodeName === "FORM") return;
  if (old.nodeType !== Node.ELEMENT_NODE) return void (old.nodeValue = fresh.nodeValue);
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const before = [...old.childNodes];
  const after = [...fresh.childNodes];
  after.forEach((node, index) => (before[index] ? update(before[index], node) : old.append(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

// Rows can be reordered, so restore the focus to the link with the same href.
function show(page) {
  const target = content.contains(document.activeElement) && document.activeElement.getAttribute("href");
  update(document.getElementById("as-of"), page.getElementById("as-of") ?? document.getElementById("as-of"));
  update(content, page.getElementById("content"));
  if (target && document.activeElement.getAttribute("href") !== target) {
    const sameLink = content.querySelector(`a[href="${CSS.escape(target)}"]:not([tabindex])`);
    (sameLink ?? document.getElementById("main")).focus({ preventScroll: true });
  }
}

function warn(text) {
  const banner = document.getElementById("link");
  if (banner.textContent !== text) banner.textContent = text;
  banner.className = text && "notice down";
}

const isPaused = () => sessionStorage.getItem("paused") === "yes";
const shouldRefresh = () => !isPaused() && !document.hidden && getSelection().type !== "Range";

async function refresh() {
  try {
    if (shouldRefresh()) {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      if (response.redirected || response.status === 403) return location.reload();
      if (!page.getElementById("content")) throw new Error(response.statusText);
      if (!isPaused()) show(page);
      warn("");
    }
  } catch {
    warn("The dashboard does not answer, so this page is out of date. Trying again.");
  }
  if (content.hasAttribute("data-live")) setTimeout(refresh, INTERVAL_MS);
  else pause.hidden = true;
}

function updatePauseButton() {
  pause.textContent = isPaused() ? "Resume updates" : "Pause updates";
  pause.classList.toggle("primary", isPaused());
}

if (pause) {
  pause.hidden = false;
  pause.addEventListener("click", () => {
    sessionStorage.setItem("paused", isPaused() ? "no" : "yes");
    updatePauseButton();
  });
  updatePauseButton();
  setTimeout(refresh, INTERVAL_MS);
}
