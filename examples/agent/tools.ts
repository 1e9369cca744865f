/** The agent's tool, and the prompt that tells the model what has become of its calls. */
import { Console, Effect, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { type Prompt, Tool, Toolkit } from "effect/ai"
import { Activity } from "effect/workflow"
import { type Entry, Transfer } from "./protocol.ts"

export const toolkit = Toolkit.make(Tool.make("pay", {
  description: "Pays an amount in US cents. The application asks the user for approval first.",
  parameters: Transfer,
  success: Schema.String
}))

/** A stand-in for a request to a bank. After a crash it is sent again, and the bank recognizes it by its key. */
export const pay = (name: string, { cents, to }: typeof Transfer.Type) =>
  Activity.make({
    name,
    execute: Effect.gen(function*() {
      const key = yield* DgenWorkflow.idempotencyKey(name)
      yield* Console.log(`process ${process.pid} is paying ${cents} cents to ${to}, with the idempotency key ${key}`)
      yield* Effect.sleep("3 seconds")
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
