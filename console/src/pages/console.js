// Fetches the page again every two seconds, and replaces its content. Everything else works without this script.
"use strict";

const [content, live, stale] = ["content", "live", "stale"].map((id) => document.getElementById(id));
let updated = new Date();

async function update() {
  // The address may have a password, which `fetch` refuses.
  const response = await fetch(location.origin + location.pathname + location.search, { signal: AbortSignal.timeout(10000) });
  const text = await response.text();
  const fresh = new DOMParser().parseFromString(text, "text/html").getElementById("content");
  // Another attempt would only ask for the password again.
  if (response.status === 401) live.checked = false;
  if (!fresh) return content.replaceChildren(text);
  const focused = content.contains(document.activeElement) && document.activeElement.getAttribute("href");
  content.replaceChildren(...fresh.childNodes);
  [...content.querySelectorAll("a")].find((link) => link.getAttribute("href") === focused)?.focus({ preventScroll: true });
}

async function poll() {
  // An update would clear a selection that somebody is about to copy.
  if (live.checked && !document.hidden && (getSelection().isCollapsed || !content.contains(getSelection().anchorNode))) {
    try {
      await update();
      [updated, stale.textContent] = [new Date(), ""];
    } catch {
      const text = `This member does not answer. The page is from ${updated.toISOString().slice(11, 19)} UTC. Try the console of another member.`;
      if (stale.textContent !== text) stale.textContent = text;
    }
  }
  setTimeout(poll, 2000);
}

setTimeout(poll, 2000);
