// Lists and edits the users of the password files. Even the list needs the admin token.

import { useState } from "./vendor/preact.js";
import { Action } from "./action.js";
import { ask } from "./api.js";
import { count } from "./format.js";
import { html, Name, Sentence } from "./markup.js";
import { usePages } from "./paging.js";
import { Missing } from "./shards.js";

const PAGE = 20;

const Credentials = ({ user, password }) => html`
  <p class="problem">The password of <bdi>${user}</bdi> is <code class="secret">${password}</code>. Copy it now: it cannot be shown again.</p>`;

export function Users() {
  const [query, setQuery] = useState({ search: "", file: "" });
  const [outcome, setOutcome] = useState(null);
  const { rows, next, page, failure, loadedAt, loadMore, reload } = usePages("users", query, PAGE);
  const change = async (operation, user) => {
    setOutcome(null);
    try {
      const result = await ask(operation, { user, file: page.file });
      setOutcome(result.password ? html`<${Credentials} ...${result} />` : html`<${Missing} shards=${result.missing_shards ?? []} />`);
    } catch (error) {
      setOutcome(html`<p class="loss"><${Sentence} text=${error.message} /></p>`);
    }
    await reload();
  };
  const add = (event) => {
    event.preventDefault();
    change("user_add", event.target.elements.name.value);
    event.target.reset();
  };
  const choose = ({ target: { name, value } }) => setQuery((before) => ({ ...before, [name]: value }));
  return html`
    <section aria-labelledby="users">
      <div class="head">
        <h2 id="users">Users <span class="soft">${page && count(page.total)}</span></h2>
        <form role="search" class="ask" hidden=${!page} onInput=${choose} onSubmit=${(event) => event.preventDefault()}>
          ${page?.files.length > 1 && html`<select name="file" aria-label="Password file">${page.files.map((file) => html`<option value=${file}>${file}</option>`)}</select>`}
          <input name="search" type="search" placeholder="Part of a name" aria-label="Part of a name" />
        </form>
      </div>
      ${failure && html`<p role="status"><${Sentence} text=${failure} /> <button class="plain" onClick=${reload}>Try again</button></p>`}
      ${page && html`
        <form class="ask" onSubmit=${add}>
          <input name="name" class="wide" placeholder="Name of a new user" aria-label="Name of a new user" autocomplete="off" required />
          <button>Add with a generated password</button>
        </form>`}
      <div role="status" class="outcome">${outcome}</div>
      ${loadedAt && rows.length === 0 && html`<p class="soft">${query.search ? "No user matches." : "There are none yet."}</p>`}
      <table>
        <tbody>${rows.map(({ user }) => html`
          <tr key=${user}>
            <th scope="row"><${Name} text=${user} /></th>
            <td class="actions">
              <${Action} run=${() => change("user_change", user)} sure="Replace the password">New password<//>
              <${Action} run=${() => change("user_delete", user)} sure="Delete and disconnect">Delete<//>
            </td>
          </tr>`)}</tbody>
      </table>
      ${next && html`<button class="plain" onClick=${loadMore}>Show more users</button>`}
    </section>`;
}
