// Follows the link "Continue" of a search by itself, and adds what each step finds. It pauses after 50 matches, and when
// the user presses "Stop". Without this script, the link shows the next step as a page of its own.

const MATCHES_MAX = 50;
const [found, stale] = ["found", "stale"].map((id) => document.getElementById(id));
const matches = () => found.querySelectorAll("tbody tr").length;
const nextLink = () => document.getElementById("continue");

async function step(signal) {
  // The address of the page may have a password, which `fetch` rejects.
  const response = await fetch(location.origin + location.pathname + nextLink().search, { signal });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!response.ok) throw new Error((page.getElementById("content") ?? page.body).textContent);

  const rows = found.querySelector("tbody");
  if (rows) rows.append(...page.querySelectorAll("#found tbody tr"));
  else found.replaceChildren(...page.getElementById("found").childNodes);
  document.getElementById("progress").replaceChildren(...page.getElementById("progress").childNodes);
}

async function run(matchesBefore) {
  // Aborting closes the connection, which ends the member's work too.
  const controller = new AbortController();
  const stop = Object.assign(document.createElement("button"), { id: "stop", textContent: "Stop", onclick: () => controller.abort() });
  document.getElementById("progress").before(stop);
  stale.textContent = "";
  try {
    while (nextLink() && matches() - matchesBefore < MATCHES_MAX) await step(controller.signal);
  } catch (error) {
    if (!controller.signal.aborted) stale.textContent = `The search has stopped. ${error.message}`;
  }
  stop.remove();
}

document.addEventListener("click", (event) => {
  if (event.target !== nextLink()) return;
  event.preventDefault();
  if (!document.getElementById("stop")) run(matches());
});
if (nextLink()) run(0);
