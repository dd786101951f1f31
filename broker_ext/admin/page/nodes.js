// The nodes of a cluster. A single broker has none.

import { plural } from "./format.js";
import { html, Sentence } from "./markup.js";

const KEEPING_UP = new Set(["leader", "current"]);

const problems = ({ trouble, forwarding_trouble, differences }) => [
  trouble, forwarding_trouble, differences.length > 0 && `options differ: ${differences.join(", ")}`,
].filter(Boolean).join("; ");

export function Nodes({ node: own, nodes, servers }) {
  const late = servers.filter((one) => !KEEPING_UP.has(one.state));
  const hasShards = nodes.some((one) => "shard" in one);
  return html`
    <section aria-labelledby="nodes">
      <h2 id="nodes">Nodes</h2>
      <table>
        <thead><tr><th scope="col">Node</th>${hasShards && html`<th scope="col">Shard</th>`}<th scope="col">Role</th><th scope="col">Behind</th><th scope="col">Failover</th></tr></thead>
        <tbody>${nodes.map((one) => html`
          <tr key="${one.node}/${one.shard}">
            <th scope="row">${one.node}${one.node === own && html` <span class="soft">this one</span>`}</th>
            ${hasShards && html`<td data-label="shard">${one.shard}</td>`}
            <td class=${{ owner: "here", away: "loss" }[one.role] ?? ""}>${one.role === "away" ? "offline" : one.role}</td>
            <td>${one.behind > 0 && plural(one.behind, "record")}</td>
            <td class=${problems(one) ? "loss" : "soft"}><${Sentence} text=${problems(one) || (one.role === "standby" ? "can take over" : "")} /></td>
          </tr>`)}</tbody>
      </table>
      <p class="soft">${servers.length === 0 ? html`<span class="loss">The NATS servers do not answer.</span>` : html`
        Log on ${plural(servers.length, "NATS server")}${late.length > 0 && html`, <span class="loss">not up to date: ${late.map((one) => one.name).join(", ")}</span>`}.`}</p>
    </section>`;
}
