// The entry point: sign-in, then the shell until the credentials end.

import * as api from "./api.js";
import { h, patch } from "./dom.js";
import { brand, shell } from "./shell.js";
import { applyTheme } from "./theme.js";
import { mayDiscard } from "./unsaved.js";
import { failure, prose } from "./widgets.js";

/** Present while somebody is signed in. @type {AbortController | null} */
let session = null;

/** @param {unknown} [reason] */
function signOut(reason) {
  session?.abort();
  session = null;
  api.setToken(null);
  showSignIn(reason);
}

/**
 * @param {string | null} token `null` to use the stored one, or else the browser's client certificate
 * @throws {Error} if the node refuses
 */
async function signIn(token) {
  if (token !== null && !/^[!-~]+$/.test(token)) throw new Error("a token has only ASCII characters, and no spaces");
  if (token !== null) api.setToken(token);
  const identity = await api.whoami();
  session?.abort();
  session = new AbortController();
  const leave = async () => (await mayDiscard()) && signOut();
  document.body.replaceChildren(shell(identity, session.signal, api.hasToken() ? leave : null));
  window.dispatchEvent(new HashChangeEvent("hashchange"));
}

/** @param {unknown} [reason] */
function showSignIn(reason) {
  const token = h("input", { type: "password", required: true, autocomplete: "off", class: "mono" });
  const notice = h("div", { hidden: !reason }, Boolean(reason) && failure(reason));
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    signIn(token.value.trim()).catch((error) => {
      api.setToken(null);
      notice.hidden = false;
      patch(notice, failure(error));
      token.select();
    });
  };
  const hint = "`generation dev` prints a token. An administrator makes others with `generation access token create`.";
  const form = h(
    "form",
    { class: "card sign-in", onsubmit },
    brand(),
    h("h1", {}, "Sign in"),
    h("label", {}, "Access token", token),
    notice,
    h("button", { class: "primary" }, "Sign in"),
    h("small", { class: "muted" }, prose(hint)),
  );
  document.title = "Sign in · Generation";
  document.body.replaceChildren(h("main", {}, form));
  token.focus();
}

/** Takes the token out of an address that ends in `#token=…`. */
function takeLinkedToken() {
  const token = location.hash.startsWith("#token=") ? location.hash.slice("#token=".length) : null;
  if (token !== null) history.replaceState(null, "", location.pathname);
  return token;
}

/** @param {string | null} token */
async function start(token) {
  const hasCredentials = token !== null || api.hasToken();
  // Only TLS can carry a client certificate.
  if (!hasCredentials && location.protocol !== "https:") return showSignIn();
  await signIn(token).catch((error) => signOut(hasCredentials || !api.hasStatus(error, 401) ? error : undefined));
}

window.addEventListener("unauthenticated", (event) => session && signOut(/** @type {CustomEvent} */ (event).detail));
window.addEventListener("hashchange", () => {
  const token = takeLinkedToken();
  if (token !== null) start(token);
});
applyTheme();
start(takeLinkedToken());
