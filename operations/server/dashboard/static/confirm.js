// Sends a preview's confirmation once. A daemon recognizes a repetition, but behind a load balancer
// the second click can reach another replica.
{
  let deadline = 0;  // in case the user stops the navigation and stays on the page
  document.getElementById("confirm").addEventListener("submit", (event) => {
    if (Date.now() < deadline) event.preventDefault();
    else deadline = Date.now() + 10_000;
  });
}
