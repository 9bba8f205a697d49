// Notifies the page of changes, at most twice a second; htmx then reloads it and updates the parts
// that differ. Pages also work without this script, but do not update.
//
// One tab listens on behalf of all tabs, because browsers allow only six connections per host.
const root = new URL("..", document.currentScript.src);  // a proxy may show the daemon below a path
const tabs = new BroadcastChannel(`live ${root}`);
let listens = false;
let waiting = 0;
let latest = 0;

// An action's result page cannot be reloaded, so point its history entry at the previous page.
const back = document.getElementById("back");
if (back) history.replaceState(null, "", back.href);

// During a logout, a reload may find the session revoked. Its redirect to the login page would
// cancel the logout's response, which deletes the cookie or reports a failure.
let logoutDeadline = 0;  // in case the user stops the navigation and stays on the page
document.addEventListener("submit", (event) => {
  if (event.target.matches("[action$='/logout']")) logoutDeadline = Date.now() + 60_000;
});
document.addEventListener("htmx:after:request", (event) => {
  if (Date.now() < logoutDeadline && event.detail.ctx.hx.redirect) event.preventDefault();
});

function change() {
  if (waiting) return;
  waiting = setTimeout(() => {
    waiting = 0;
    latest = Date.now();
    document.body.dispatchEvent(new Event("changed"));
  }, Math.max(0, latest + 500 - Date.now()));
}

// The event stream does not report the progress of work that only this page shows.
setInterval(() => {
  const pending = document.querySelector("[data-pending]")?.dataset.pending;
  if (pending === undefined || document.hidden) return;
  if (Date.now() - latest >= (pending === "slow" ? 3000 : 900)) change();
}, 1000);

// A page knows its own age. Once it cannot be reloaded, it withdraws every claim that all is well.
// The next reload restores them.
const MAX_AGE = 20_000;  // twice the interval of reloads
let loaded = Date.now();

function replaceText(selector, text) {
  for (const each of document.querySelectorAll(selector)) each.textContent = text;
}

function markOutdated() {
  document.getElementById("live").classList.add("outdated");
  for (const claim of document.querySelectorAll("[data-claim].finished")) {
    claim.classList.replace("finished", "undone");
    claim.textContent = "unknown";
  }
  replaceText(".verdict.good span:last-child, .empty:not(#unavailable) p", "The current state could not be read.");
  replaceText(".empty h2", "Unknown");
  for (const count of document.querySelectorAll("main :is(b, small, td)")) {
    if (count.textContent === "0") count.textContent = "?";
  }
}

function reportLostDaemon() {
  const problem = document.getElementById("problem");
  if (problem.querySelector(".lost")) return;
  const line = document.createElement("p");
  line.className = "lost";
  const time = new Date(loaded).toISOString().slice(0, 19).replace("T", " ");
  line.textContent = `The daemon does not respond. This page was last read at ${time} UTC.`;
  problem.replaceChildren(line);
  for (const each of document.querySelectorAll(".alert.source")) each.remove();  // now unknown too
  markOutdated();
}

const isLive = document.getElementById("live").hasAttribute("hx-get");
let answered = loaded;
document.addEventListener("htmx:finally:request", (event) => {
  const response = event.detail.ctx.response;
  if (response?.status < 400) {
    loaded = answered = Date.now();
  } else if (response && event.detail.ctx.text?.includes('id="problem"')) {
    answered = Date.now();
    markOutdated();
  } else {  // no answer, or that of a proxy
    reportLostDaemon();
  }
});
setInterval(() => {
  if (isLive && !document.hidden && Date.now() - answered > MAX_AGE) reportLostDaemon();
}, 1000);
document.addEventListener("visibilitychange", () => {
  if (document.hidden || Date.now() - answered < MAX_AGE / 2) return;
  answered = Date.now() - MAX_AGE / 2;  // a hidden tab's timers are slow, so allow for one reload
  change();
});

function receive(message) {
  if (message === "no") change();  // the reload shows whether the daemon is gone
  if (message === "changed") change();
  else if (message !== "ask") document.documentElement.dataset.live = message;
  else if (listens) tabs.postMessage(document.documentElement.dataset.live);
}

function broadcast(message) {
  receive(message);
  tabs.postMessage(message);
}

async function listen() {
  await navigator.locks.request(`live ${root}`, () => new Promise((end) => {
    const stream = new EventSource(new URL("events", root));
    listens = true;
    stream.addEventListener("open", () => broadcast("yes"));
    stream.addEventListener("changed", () => broadcast("changed"));
    stream.addEventListener("error", () => {
      broadcast("no");
      if (stream.readyState === EventSource.CLOSED) end();
    });
  }));
  listens = false;
  setTimeout(listen, 5000);
}

tabs.addEventListener("message", (event) => receive(event.data));
tabs.postMessage("ask");
listen();
