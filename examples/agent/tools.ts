/** The agent's tool, and the prompt that tells the model what has become of its calls. */
import { Clock, Console, Effect, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { type Prompt, Tool, Toolkit } from "effect/ai"
import { Activity } from "effect/workflow"
import { type Entry, Transfer } from "./protocol.ts"

export const toolkit = Toolkit.make(Tool.make("pay", {
  description: "Pays an amount in US cents. The application asks the user for approval first.",
  parameters: Transfer,
  success: Schema.String
}))

/** A bank forgets an idempotency key after about a day. */
const REPEAT_MILLIS = 12 * 3_600_000

/**
 * A stand-in for a request to a bank. After a crash it is sent again, and the bank recognizes it by its key. After a
 * long downtime that could pay twice, so the transfer ends as "unconfirmed", and the user must ask the bank.
 *
 * A transfer is never undone, not even if the answer fails later. It is therefore no `DgenWorkflow.compensable`.
 */
export const pay = (name: string, { cents, to }: typeof Transfer.Type, proposedMillis: number) =>
  Activity.make({
    name,
    success: Schema.Literals(["paid", "unconfirmed"]),
    execute: Effect.gen(function*() {
      if ((yield* Clock.currentTimeMillis) - proposedMillis > REPEAT_MILLIS) return "unconfirmed"
      const key = yield* DgenWorkflow.idempotencyKey(name)
      yield* Console.log(`process ${process.pid} is paying ${cents} cents to ${to}, with the idempotency key ${key}`)
      yield* Effect.sleep("3 seconds")
      return "paid"
    })
  })

const toMessages = ({ id, payment, role, text }: Entry): Array<Prompt.MessageEncoded> => {
  if (role === "notice") return []
  if (payment === undefined) return [{ role, content: text }]
  return [
    {
      role: "assistant",
      content: [{ type: "text", text }, { type: "tool-call", id, name: "pay", params: payment.transfer }]
    },
    { role: "tool", content: [{ type: "tool-result", id, name: "pay", isFailure: false, result: payment.status }] }
  ]
}

export const toPrompt = (transcript: ReadonlyArray<Entry>): Array<Prompt.MessageEncoded> => [
  { role: "system", content: "You help a small company with its bills. Answer in plain text." },
  ...transcript.slice(-40).flatMap(toMessages)
]
