// The page works without this. It keeps it up to date, changes lenses in place, marks ranges of lines, and has one key.
"use strict";

// Changes what differs and nothing else, so that focus, selection and scrolling stay.
function morph(old, now) {
  if (old.isEqualNode(now)) return;
  if (old.nodeName !== now.nodeName || old.nodeType !== Node.ELEMENT_NODE) return old.replaceWith(now);
  for (const { name } of [...old.attributes]) if (name !== "open" && !now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  let at = old.firstChild;
  for (const child of [...now.childNodes]) {
    // What has an id keeps its element: a button must not become another one under the pointer.
    const same = child.id && document.getElementById(child.id);
    if (same && same.parentNode === old) while (at && at !== same) [at] = [at.nextSibling, at.remove()];
    if (!at || at.id !== child.id) {
      old.insertBefore(child, at);
    } else {
      const next = at.nextSibling;
      morph(at, child);
      at = next;
    }
  }
  while (at) [at] = [at.nextSibling, at.remove()];
}

// So many fetches fail before that is said: an election takes less.
const QUIET_FAILURES = 5;
let failures = 0;
// So many answers in a row may know less than the page does: agents are finding the new leader.
const BEHIND_MAX = 15;
let behind = 0;

async function refresh() {
  const [address, again] = [location.href, new URL(location.href)];
  again.searchParams.set("again", "");
  try {
    const answer = await fetch(again, { signal: AbortSignal.timeout(5000) });
    if (answer.status >= 500) throw new Error(answer.statusText);
    // What comes in the place of an error begins as any page does: at its failing line, say.
    if (answer.ok && document.body.matches(".trouble")) {
      // A file is saved, and this page stays.
      document.body.dataset.live = 0;
      return location.reload();
    }
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    if (address !== location.href) return;
    const root = document.documentElement;
    const follows = document.querySelector(".follows") && root.scrollHeight - root.scrollTop - root.clientHeight < 80;
    const [had, has] = [document, page].map((it) => it.querySelector("main"));
    const knowsLess = has.dataset.heard > 0 && Number(has.dataset.heard) < Number(had.dataset.heard);
    behind = knowsLess ? behind + 1 : 0;
    if (behind > 0 && behind <= BEHIND_MAX) has.replaceWith(had.cloneNode(true));
    const held = document.querySelector(".short") && (document.querySelector(":target") ?? document.querySelector(".failing"));
    const top = held?.getBoundingClientRect().top;
    morph(document.body, page.body);
    // Lines came above it, and not every browser keeps its place then.
    if (held?.isConnected) scrollBy(0, held.getBoundingClientRect().top - top);
    document.title = page.title;
    // Who follows a step that fails wants to see why.
    const failure = follows && document.querySelector("#failure");
    if (failure) failure.scrollIntoView();
    else if (follows) root.scrollTop = root.scrollHeight;
    failures = 0;
  } catch {
    if (++failures > QUIET_FAILURES) document.getElementById("away").hidden = false;
  }
}

if (document.body.dataset.address) {
  history.replaceState(null, "", document.body.dataset.address);
  // The browser goes there when it next draws, and not at all if the page has changed and scrolled before that.
  document.querySelector("#failure")?.scrollIntoView();
}

// The first view of a failure has few lines, to be there soon. The others come when it has been drawn, milliseconds later.
const DRAWN_MS = 200;
if (document.querySelector(".log.short")) setTimeout(refresh, DRAWN_MS);

(function keepUp() {
  const ms = Number(document.body.dataset.live);
  if (ms) setTimeout(async () => keepUp(document.hidden || (await refresh())), ms);
})();

addEventListener("click", (click) => {
  const link = click.target.closest(".log .number");
  if (!link || click.ctrlKey || click.metaKey) return;
  click.preventDefault();
  const [to, first] = [new URL(link.href), Number(new URL(location.href).searchParams.get("line"))];
  if (click.shiftKey && first) {
    const [from, until] = [first, Number(to.searchParams.get("line"))].sort((a, b) => a - b);
    to.searchParams.set("line", from);
    to.searchParams.set("to", until);
    to.hash = `L${from}`;
  }
  history.replaceState(null, "", to);
  refresh();
});

addEventListener("click", (click) => {
  const link = click.target.closest("a.soft[href]");
  if (!link || click.ctrlKey || click.metaKey || click.shiftKey) return;
  click.preventDefault();
  history.pushState(null, "", link.getAttribute("href"));
  refresh();
});
addEventListener("popstate", () => document.querySelector(".lens") && refresh());

addEventListener("keydown", (press) => {
  const isPlain = !(press.ctrlKey || press.metaKey || press.altKey || press.target.closest("input, select"));
  if (press.key === "f" && isPlain) document.querySelector("[aria-keyshortcuts=f]")?.click();
});
