// Lists and edits the users of the password files.

import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { change } from "./api.js";
import { count } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { Listing, useList } from "./paging.js";
import { Search } from "./search.js";
import { Missing } from "./shards.js";

const PAGE = 20;

const Credentials = ({ user, password, onDismiss }) => html`
  <p class="problem">
    The password of <bdi>${user}</bdi> is <code class="secret">${password}</code>. Copy it now: it cannot be shown again.${" "}
    <button class="plain" onClick=${onDismiss}>Dismiss</button>
  </p>`;

const SESSIONS = "Persistent sessions stay, but clean sessions end with their undelivered messages.";

const replacing = (user) => ({
  title: html`Replace the password of <bdi>${user}</bdi>?`,
  loss: `The old password will be lost, and the clients that use it are disconnected. ${SESSIONS}`,
});

const deleting = (user) => ({
  title: html`Delete the user <bdi>${user}</bdi>?`,
  loss: `The password will be lost, and the user's clients are disconnected. ${SESSIONS}`,
});

/** passwords, setPasswords: The generated passwords that are shown, newest first. They outlast this view. */
export function Users({ now, passwords, setPasswords }) {
  const [query, setQuery] = useState({ search: "" });
  const [outcome, setOutcome] = useState(null);
  const list = useList("users", query, PAGE);
  const { page } = list;
  const box = useRef();
  useLayoutEffect(() => { // the newest password is first, but the box may be scrolled, and a long name may fill it
    const secret = box.current.querySelector(".secret");
    box.current.scrollTop = secret ? secret.offsetTop + secret.offsetHeight - box.current.clientHeight : 0;
  }, [passwords[0]]);
  useLayoutEffect(() => { if (outcome?.isFailure) box.current.scrollTop = 0; }, [outcome]);
  const dismiss = (user, file) => setPasswords((shown) => shown.filter((one) => one.user !== user || one.file !== file));
  /** Returns whether the change was made. */
  const edit = async (operation, user) => {
    setOutcome(null);
    try {
      const { file } = page;
      const { password, missing_shards } = await change(operation, { user, file });
      dismiss(user, file); // the user's earlier password has stopped working
      if (password) setPasswords((shown) => [{ user, file, password }, ...shown]);
      setOutcome({ text: html`<${Missing} shards=${missing_shards} />` });
      return true;
    } catch (error) {
      const advice = error.isUncertain && operation !== "user_delete" && " If so, nobody knows the generated password: click New password.";
      setOutcome({ text: html`<p class="loss"><${Sentence} text=${error.message} />${advice}</p>`, isFailure: true });
      return false;
    }
  };
  const add = async (event) => {
    event.preventDefault();
    const field = event.target.elements.name;
    const typed = field.value;
    field.value = ""; // at once, so that a second Enter submits nothing
    if (!await edit("user_add", typed.trim())) field.value ||= typed;
  };
  return html`
    <section aria-labelledby="users">
      <div class="head">
        <h2 id="users">Users <span class="soft">${page && count(page.total)}</span></h2>
        ${page && html`
          <${Search} onSearch=${setQuery}>
            ${page.files.length > 1 && html`<select name="file" aria-label="Password file">${page.files.map((file) => html`<option value=${file}>${file}</option>`)}</select>`}
            <input name="search" type="search" placeholder="Part of a name" aria-label="Part of a name" />
          <//>`}
      </div>
      ${page && html`
        <form class="ask" onSubmit=${add}>
          <input name="name" class="wide" placeholder="Name of a new user" aria-label="Name of a new user" autocomplete="off" required />
          <button>Add with a generated password</button>
        </form>`}
      <div role="status" class="outcome" ref=${box}>
        ${outcome?.text}
        ${passwords.map((one) => html`<${Credentials} key=${one.password} ...${one} onDismiss=${() => dismiss(one.user, one.file)} />`)}
      </div>
      <${Listing} list=${list} now=${now} empty=${query.search ? "No user matches." : undefined}>
        <table>
          <tbody>${list.rows.map(({ user }) => html`
            <tr key=${user}>
              <th scope="row"><${Name} text=${user} /></th>
              <td class="actions">
                <${Action} run=${() => edit("user_change", user)} question=${replacing(user)}>New password<//>
                <${Action} run=${() => edit("user_delete", user)} question=${deleting(user)}>Delete<//>
              </td>
            </tr>`)}</tbody>
        </table>
      <//>
    </section>`;
}
