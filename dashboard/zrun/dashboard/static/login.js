// Exchanges the token for a session cookie. It comes from the form or the URL fragment, which no server sees.

const errorText = document.getElementById("said");
const pageOf = (job) => (job ? `/#/${encodeURIComponent(job)}` : "/");
const tokenIn = ({ hash }) => new URLSearchParams(hash.slice(1)).get("token");
let destination = pageOf(new URLSearchParams(location.search).get("job"));

async function logIn(token) {
  errorText.textContent = "";
  let response;
  try {
    response = await fetch("/login", {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ token }),
    });
  } catch {
    errorText.textContent = "The coordinator is not responding.";
    return;
  }
  if (response.ok) {
    location.replace(destination);
  } else {
    errorText.textContent = response.status === 401 ? "Invalid token." : `Refused (${response.status}).`;
  }
}

function logInFromUrl() {
  if (location.hash.startsWith("#/")) { // the page that was opened without a session
    destination = `/${location.hash}`;
    return;
  }
  const given = tokenIn(location);
  if (!given) return;
  history.replaceState(null, "", "/login"); // out of the address bar and the history
  logIn(given);
}

addEventListener("hashchange", logInFromUrl); // pasting a login link into this page does not reload it
logInFromUrl();

document.querySelector("form").addEventListener("submit", (event) => {
  event.preventDefault();
  const typed = document.getElementById("token").value.trim();
  const link = URL.canParse(typed) && new URL(typed); // a whole login link
  if (link && link.searchParams.has("job")) destination = pageOf(link.searchParams.get("job"));
  logIn((link && tokenIn(link)) || typed);
});
