// Fetches the page again every two seconds, and replaces its content. If a part has the attribute `data-live`, only that
// part is replaced, with the content of the page that it names. Everything else works without this script.

const [live, stale, leaderless] = ["live", "stale", "leaderless"].map((id) => document.getElementById(id));
const content = document.querySelector("[data-live]") ?? document.getElementById("content");
// The address of the page may have a password, which `fetch` rejects.
const address = new URL(content.dataset.live ?? "", location.origin + location.pathname + location.search);
let updated = new Date();

async function update() {
  const response = await fetch(address, { signal: AbortSignal.timeout(10000) });
  const text = await response.text();
  const page = new DOMParser().parseFromString(text, "text/html");
  const fresh = page.getElementById("content");
  // Another attempt would only ask for the password again.
  if (response.status === 401) live.checked = false;
  if (!fresh) return content.replaceChildren(text);

  const focused = content.contains(document.activeElement) && document.activeElement.getAttribute("href");
  const scrolled = [...content.querySelectorAll(".table")].map((table) => table.scrollLeft);
  content.replaceChildren(...fresh.childNodes);
  leaderless.textContent = page.getElementById("leaderless").textContent;
  [...content.querySelectorAll("a")].find((link) => link.getAttribute("href") === focused)?.focus({ preventScroll: true });
  content.querySelectorAll(".table").forEach((table, at) => (table.scrollLeft = scrolled[at] ?? 0));
  document.dispatchEvent(new Event("updated"));
}

// The style sheet greys the content out while this notice is shown.
function showOutage() {
  const consoles = [...(document.getElementById("consoles")?.childNodes ?? [])];
  const text = `This member is not responding, so the figures below are out of date. They are from ${updated.toISOString().slice(11, 19)} UTC.`;
  stale.replaceChildren(`${text} Try the console of another member${consoles.length ? ":" : "."}`, ...consoles);
}

async function poll() {
  // An update would clear a selection that somebody is about to copy.
  if (live.checked && !document.hidden && (getSelection().isCollapsed || !content.contains(getSelection().anchorNode))) {
    try {
      await update();
      [updated, stale.textContent] = [new Date(), ""];
    } catch {
      if (!stale.textContent) showOutage();
    }
  }
  setTimeout(poll, 2000);
}

setTimeout(poll, 2000);
