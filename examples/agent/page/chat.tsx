/** One conversation. The page keeps no data of its own, so every tab shows the same. */
import { useAtomSet, useAtomValue } from "@effect/atom-react"
import { AsyncResult } from "effect/reactivity"
import { useEffect, useState } from "react"
import { Client, conversationAtom, draftAtom } from "../atoms.ts"
import type { ConversationId, Entry } from "../protocol.ts"

const SUGGESTIONS = ["How can we improve our cash flow?", "Pay $240 to Lindgren Printing"]

const Countdown = ({ deadline }: { deadline: number }) => {
  const [now, setNow] = useState(Date.now)
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), 1_000)
    return () => clearInterval(timer)
  }, [])
  return <small>Expires in {Math.max(0, Math.round((deadline - now) / 1_000))} s</small>
}

const Payment = (
  { deadline, decide, status, transfer }: Entry["payment"] & { decide: (approved: boolean) => void }
) => (
  <section className="payment">
    <div>
      <small>Transfer to {transfer.to}</small>
      <strong>{(transfer.cents / 100).toLocaleString("en", { style: "currency", currency: "USD" })}</strong>
    </div>
    {status !== "awaiting" && <span className={`badge ${status}`}>{status}</span>}
    {status === "awaiting" && (
      <>
        <Countdown deadline={deadline} />
        <button onClick={() => decide(false)}>Decline</button>
        <button className="primary" onClick={() => decide(true)}>Approve</button>
      </>
    )}
  </section>
)

const Welcome = ({ ask }: { ask: (text: string) => void }) => (
  <section className="welcome">
    <h2>What can I do for you?</h2>
    <p>Reload the page or kill a process while I answer. I will carry on.</p>
    {SUGGESTIONS.map((text) => <button key={text} onClick={() => ask(text)}>{text}</button>)}
  </section>
)

const useActions = (tuid: ConversationId) => {
  const [error, setError] = useState("")
  const ask = useAtomSet(Client.mutation("Conversation.Ask"), { mode: "promise" })
  const decide = useAtomSet(Client.mutation("Conversation.Decide"), { mode: "promise" })
  const stop = useAtomSet(Client.mutation("Conversation.Stop"), { mode: "promise" })
  const report = (call: Promise<unknown>) =>
    call.then(() => "", ({ _tag, message }) => _tag === "Refused" ? message : "The request may not have arrived.").then(
      setError
    )
  return {
    error,
    ask: (text: string, onSent?: () => void) => report(ask({ payload: { tuid, payload: { text } } }).then(onSent)),
    decide: (entryId: string, approved: boolean) =>
      report(decide({ payload: { tuid, payload: { entryId, approved } } })),
    stop: (executionId: string) => report(stop({ payload: { tuid, payload: { executionId } } }))
  }
}

export const Chat = ({ tuid }: { tuid: ConversationId }) => {
  const result = useAtomValue(conversationAtom(tuid))
  const update = AsyncResult.getOrElse(result, () => undefined)
  const status = AsyncResult.isFailure(result) ? "failed" : update?.status ?? "connecting"
  const { draftId, executionId, transcript = [] } = update?.value ?? {}
  const draft = AsyncResult.getOrElse(useAtomValue(draftAtom(tuid)), () => undefined)
  const { ask, decide, error, stop } = useActions(tuid)
  const [input, setInput] = useState("")
  return (
    <main>
      <header>
        <h2>{transcript[0]?.text ?? "New conversation"}</h2>
        <span role="status" className={`badge ${status}`}>{status}</span>
      </header>
      <div className="scroller">
        <div role="log">
          {update?.value === null && <Welcome ask={ask} />}
          {transcript.map(({ id, payment, role, text }) => (
            <article key={id} className={role}>
              <p>{text}</p>
              {payment && <Payment {...payment} decide={(approved) => decide(id, approved)} />}
            </article>
          ))}
          {draftId && (
            <article className="assistant draft" aria-busy>{draft?.draftId === draftId && draft.text}</article>
          )}
        </div>
      </div>
      <p role="alert">{error}</p>
      <form action={() => ask(input, () => setInput(""))}>
        <input
          aria-label="Message"
          placeholder="Ask about your bills, or pay one"
          required
          maxLength={4_000}
          value={input}
          onChange={({ target }) => setInput(target.value)}
        />
        {executionId && <button type="button" onClick={() => stop(executionId)}>Stop</button>}
        {!executionId && <button className="primary">Send</button>}
      </form>
    </main>
  )
}
