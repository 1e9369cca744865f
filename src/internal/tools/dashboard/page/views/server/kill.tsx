// The dashboard's button that deletes a server. Its dialog counts what the server has, and the kill is refused if the server has
// more by then. A server that keeps receiving messages could then never be killed, so the operator can waive that check.
import { useLayoutEffect } from "preact/hooks"
import type { ServerPage } from "../../../queries/server.ts"
import { plural } from "../../format.ts"
import { MutationButton, type SetFields } from "../../mutationButton.tsx"
import { addressOf, ServerName, serverName } from "./shared.tsx"

type Limits = Readonly<Record<"maxMessages" | "maxDeadLetters" | "maxTimers", number>>

const KillForm = ({ limits, set }: { readonly limits: Limits; readonly set: SetFields<"servers.kill"> }) => {
  useLayoutEffect(() => set(limits), [])
  return (
    <div class="fields">
      <label class="check">
        <input type="checkbox" onChange={({ currentTarget: { checked } }) => checked ? set({}) : set(limits)} />
        <span>Also delete the messages, dead letters and timers that arrive meanwhile</span>
      </label>
    </div>
  )
}

export const KillButton = ({ data }: { readonly data: ServerPage }) => {
  const { deadLetters, queueLength, timers } = data.server
  const limits = {
    maxMessages: queueLength,
    maxDeadLetters: deadLetters,
    maxTimers: timers
  }
  return (
    <MutationButton
      large
      tone="danger"
      verb="Kill and delete"
      question={`Kill ${serverName(data)} and delete its data?`}
      body={{ operation: "servers.kill", ...addressOf(data) }}
      form={(set) => <KillForm limits={limits} set={set} />}
    >
      <ServerName data={data} /> will be permanently deleted, with its state,{" "}
      {plural(limits.maxMessages, "queued message")}, {plural(deadLetters, "dead letter")},{" "}
      {plural(timers, "timer")}, and all its events, history and idempotency keys. Its durable actions remain. Waiting
      calls will fail with an error that says that the server was killed.
    </MutationButton>
  )
}
