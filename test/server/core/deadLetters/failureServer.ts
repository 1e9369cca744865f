/** Fixture for the failure suites. The `does` field of each message selects how its handler fails. */
import { Effect, Schema } from "effect"
import { Transaction } from "effect-dgen"
import * as DgenServer from "../../hostable.ts"
import { fastRestart } from "../../support.ts"

export class Refused extends Schema.TaggedError<Refused>()("Refused", { item: Schema.String }) {}

const payloadFields = { item: Schema.String, does: Schema.String }

export class FailureServer extends DgenServer.Service<FailureServer>()("FailureServer", {
  state: Schema.Struct({ log: Schema.Array(Schema.String) }),
  messages: {
    Submit: DgenServer.cast({ payload: payloadFields }),
    Ask: DgenServer.call({ payload: payloadFields, success: Schema.Int, error: Refused }),
    Log: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

export interface Run {
  readonly item: string
  readonly attempt: number
}

/** Writes `count` values of 100 kB each. */
const write = (item: string, count: number) =>
  Effect.forEach(
    Array.from({ length: count }, (_, i) => i),
    (i) => Transaction.set(["bulk", item.slice(0, 20), i], new Uint8Array(100_000)),
    { discard: true }
  )

/**
 * Creates the behaviour. The `does` field of a message selects the failure:
 *
 * - `crash` always crashes, and `crash 2` crashes twice.
 * - `large 30` writes 30 values of 100 kB.
 * - `wide` writes a value that exceeds the size limit of every store.
 * - `state` returns a state that does not match the schema.
 * - `broken` crashes while `isBroken` returns true.
 */
export const failureBehaviour = (runs: Array<Run> = [], isBroken: () => boolean = () => true) => {
  const handle = Effect.fnUntraced(function*(
    { does, item }: { readonly item: string; readonly does: string },
    state: { readonly log: ReadonlyArray<string> },
    { attempt }: DgenServer.HandlerContext
  ) {
    runs.push({ item: item.slice(0, 20), attempt })
    const [mode, number] = does.split(" ")
    const count = Number(number ?? Infinity)
    if (mode === "crash" && attempt <= count) throw new Error(`${item.slice(0, 20)} is poison`)
    if (mode === "broken" && isBroken()) throw new Error("the handler is broken")
    if (mode === "large") yield* write(item, count)
    if (mode === "wide") yield* Transaction.set(["wide"], new Uint8Array(100_001))
    if (mode === "refused") return yield* new Refused({ item })
    const log = [...state.log, item.slice(0, 20)]
    return mode === "state" && attempt <= count ? { log: [7] as unknown as Array<string>, attempt } : { log, attempt }
  })
  return FailureServer.behaviour({
    init: Effect.succeed({ log: [] }),
    handlers: {
      Submit: (payload, state, context) =>
        Effect.map(Effect.orDie(handle(payload, state, context)), ({ log }) => DgenServer.noReply({ log })),
      Ask: (payload, state, context) =>
        Effect.map(handle(payload, state, context), ({ attempt, log }) => DgenServer.reply(attempt, { log })),
      Log: (_, state) => DgenServer.reply(state.log, state)
    }
  })
}

export const startFailureServer = (
  options: DgenServer.Options = {},
  runs: Array<Run> = [],
  isBroken?: () => boolean
) => FailureServer.start(failureBehaviour(runs, isBroken), { ...fastRestart, tuid: ["FailureServer"], ...options })

/** Builds `Submit` messages for `castAll`. */
export const submitMessages = (...items: ReadonlyArray<string | readonly [item: string, does: string]>) =>
  items.map((entry) => {
    const [item, does] = typeof entry === "string" ? [entry, ""] : entry
    return ["Submit", { item, does }] as const
  })
