/** A model that needs no key. Like a real one, it never gives the same answer twice, and cannot continue a partial one. */
import { Effect, Layer, Random, Schedule, Stream } from "effect"
import { LanguageModel, type Prompt, type Response } from "effect/ai"

const ADVICE = [
  "Send each invoice on the day that the work is done, because a late invoice is paid late.",
  "Keep three months of fixed costs in an account that you do not touch.",
  "Go through your subscriptions every quarter, and cancel those that nobody misses.",
  "Ask new customers for a deposit before you order any material.",
  "Pay suppliers on the due date, unless they give a discount for paying early.",
  "Set the tax aside as soon as the money arrives, since it was never yours.",
  "Remind a customer three days before an invoice is due, and call on the day after."
]

const compose = Effect.fnUntraced(function*({ content }: Prompt.Prompt) {
  const [part] = content.at(-1)!.content as ReadonlyArray<Prompt.Part>
  if (part?.type === "tool-result") return { text: `The transfer was ${part.result}. Is there anything else?` }
  const [, dollars, to] = /pay \$?(\d+(?:\.\d\d)?) to (.+?)\.?$/i.exec(part?.type === "text" ? part.text : "") ?? []
  if (to === undefined) return { text: (yield* Random.shuffle(ADVICE)).slice(0, 5).join(" ") }
  return {
    text: "I have prepared the transfer. It needs your approval.",
    params: { to, cents: Math.round(100 * Number(dollars)) }
  }
})

const streamText = Effect.fnUntraced(function*({ prompt }: LanguageModel.ProviderOptions) {
  const { params, text } = yield* compose(prompt)
  const id = crypto.randomUUID().slice(0, 8)
  const parts: Array<Response.StreamPartEncoded> = `Note ${id}: ${text}`.split(/(?= )/)
    .map((delta) => ({ type: "text-delta", id, delta }))
  if (params !== undefined) parts.push({ type: "tool-call", id, name: "pay", params })
  return Stream.schedule(Stream.fromIterable(parts), Schedule.spaced("80 millis"))
}, Stream.unwrap)

export const ScriptedModel = Layer.effect(
  LanguageModel.LanguageModel,
  LanguageModel.make({ streamText, generateText: () => Effect.die("this model only streams") })
)
