/** A server whose callers decide which timers its handler sets and cancels. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { toRow } from "../../../../src/internal/server/storage/agenda/row.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { rowsUnder } from "../../support.ts"

export const address = { tuid: ["ada"] }

export const HOUR = 3_600_000

/** `version` is 1 or 2. Version 2 has a further field in the payload of its timers. */
export const makeReminders = ({ consumeK = 1, hosted = true, retention = 24 * HOUR, version = 1 } = {}) => {
  const payload = { text: Schema.String, note: Schema.optionalKey(Schema.String) }
  const Reminders = DgenServer.Service<unknown>()("Reminders", {
    hosted: hosted as true,
    idempotencyRetention: retention,
    state: Schema.Struct({ calls: Schema.Int, rung: Schema.Array(Schema.String) }),
    messages: {
      Ring: DgenServer.cast({ payload: version === 1 ? { text: Schema.String } as typeof payload : payload }),
      Tick: DgenServer.cast(),
      Set: DgenServer.call({ payload: { id: Schema.String, text: Schema.String, at: Schema.Finite } }),
      Postpone: DgenServer.call({ payload: { id: Schema.String, delay: Schema.Finite } }),
      Cancel: DgenServer.call({ payload: Schema.String, success: Schema.Boolean }),
      End: DgenServer.cast()
    }
  })
  const behaviour = Reminders.behaviour({
    init: Effect.succeed({ calls: 0, rung: [] }),
    handlers: {
      Ring: ({ text }, state) => DgenServer.noReply({ ...state, rung: [...state.rung, text.trim()] }),
      Tick: (_, state) => DgenServer.noReply(state),
      Set: ({ at, id, text }, state) =>
        Effect.as(Reminders.castLaterSelfTx("Ring", { text }, { at, id }), DgenServer.reply(undefined, state)),
      Postpone: (options, state) =>
        Effect.as(
          Reminders.castLaterSelfTx("Tick", options),
          DgenServer.reply(undefined, { ...state, calls: state.calls + 1 })
        ),
      Cancel: (id, state) => Effect.map(Reminders.cancelTimerSelfTx(id), (found) => DgenServer.reply(found, state)),
      End: () => DgenServer.noReply(DgenServer.terminate)
    }
  })
  const client = Reminders.client(address)
  const host = Effect.flatMap(
    Effect.suspend(() => Layer.build(Layer.fresh(Reminders.layerHost(behaviour)))),
    (context) => Effect.provide(client, context)
  )
  /** Runs the server, and returns a client in its process. */
  const run: typeof host = hosted ? host : (Reminders as any).start(behaviour, { ...address, consumeK })
  return { Reminders, client, run }
}

/** The form of the server's agenda, and the size of its row. */
export const storedAgenda = Effect.gen(function*() {
  const { prefix } = yield* CurrentTenant
  const [row] = yield* rowsUnder(new ServerKeys(prefix, address.tuid, { name: "Reminders", hosted: true }).agenda)
  if (row === undefined) return { form: "none", bytes: 0 }
  return { form: toRow(row.value).isSplit ? "split" : "packed", bytes: row.key.length + row.value.length }
})
