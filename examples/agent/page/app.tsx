/** The frame of the page. The address names the organisation and the conversation, so a reload returns to them. */
import { useAtomValue } from "@effect/atom-react"
import { Schema } from "effect"
import { AsyncResult } from "effect/reactivity"
import { createRoot } from "react-dom/client"
import { organisationAtom } from "../atoms.ts"
import { ConversationId, OrganisationId, TOKEN_BUDGET } from "../protocol.ts"
import { Chat } from "./chat.tsx"

const openNew = (organisation: string) => location.replace(`#${organisation}/${crypto.randomUUID()}`)

const Sidebar = ({ tuid: [organisation, current] }: { tuid: ConversationId }) => {
  const update = AsyncResult.getOrElse(useAtomValue(organisationAtom(organisation)), () => undefined)
  const { recent = [], tokensLeft = TOKEN_BUDGET } = update?.value ?? {}
  return (
    <aside>
      <h1>Penny</h1>
      <button onClick={() => openNew(organisation)}>New conversation</button>
      <nav>
        {recent.map(({ id, title }) => (
          <a key={id} href={`#${organisation}/${id}`} aria-current={id === current}>{title}</a>
        ))}
      </nav>
      <section className="budget">
        <select aria-label="Organisation" value={organisation} onChange={({ target }) => openNew(target.value)}>
          {OrganisationId.literals.map((id) => <option key={id}>{id}</option>)}
        </select>
        <progress aria-label="Tokens left" value={tokensLeft} max={TOKEN_BUDGET} />
        <small>{Math.max(0, tokensLeft).toLocaleString("en")} of {TOKEN_BUDGET.toLocaleString("en")} tokens left</small>
      </section>
    </aside>
  )
}

const root = createRoot(document.getElementById("app")!)

const render = () => {
  const tuid: unknown = location.hash.slice(1).split("/")
  if (!Schema.is(ConversationId)(tuid)) return openNew("acme")
  root.render(
    <>
      <Sidebar tuid={tuid} />
      <Chat key={location.hash} tuid={tuid} />
    </>
  )
}

addEventListener("hashchange", render)
render()
