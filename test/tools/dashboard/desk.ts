/** A started server and a job type for the tests of what an operator confirms, and functions that give them problems. */
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant, type Tuple } from "effect-dgen"
import { until } from "../../support/until.ts"

const Note = Schema.Struct({
  text: Schema.String,
  copies: Schema.optionalKey(Schema.Number),
  pin: Schema.optionalKey(Schema.Redacted(Schema.String))
})

export class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Array(Schema.String),
  events: Schema.String,
  messages: {
    Note: DgenServer.cast({ payload: Note }),
    Crash: DgenServer.cast(),
    Hold: DgenServer.cast({ locks: true }),
    Order: DgenServer.call(),
    Read: DgenServer.call({ success: Schema.Array(Schema.String) })
  },
  actions: { Charge: DgenServer.durable({ maxAttempts: 1 }) }
}) {}

const behaviour = Desk.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Note: ({ text }, state) => DgenServer.noReply([...state, text]),
    Crash: () => Effect.die("a bug"),
    Hold: (_, state) => DgenServer.lock(state),
    Order: (_, state) => DgenServer.reply(undefined, state, [Desk.action("Charge")]),
    Read: (_, state) => DgenServer.reply(state, state)
  }
})

export const tuid = ["ada"]

/** Starts the server. Its locked handler never returns, and its durable action is `charge`. */
export const startDesk = (charge: Effect.Effect<void, string> = Effect.fail("declined")) =>
  Effect.flatMap(
    Layer.build(
      Layer.merge(Desk.layerLocked({ Hold: () => Effect.never }), Desk.layerActions({ Charge: () => charge }))
    ),
    (services) =>
      Effect.provide(
        Desk.start(behaviour, { tuid, deadLetterThreshold: 1, lockTimeout: "1 hour", shutdownGrace: 0 }),
        services
      )
  )

export const readDesk = Tenant.transact(Admin.servers.get("Desk", tuid))

export const readDeadLetters = Effect.map(
  Tenant.transact(Admin.deadLetters.list("Desk", tuid, { limit: 200 })),
  ({ items }) => items.map(({ id }) => id)
)

export const addDeadLetters = Effect.fnUntraced(function*(count: number) {
  const before = (yield* readDesk).deadLetters
  const desk = yield* Desk.client({ tuid })
  yield* desk.castAll(Array.from({ length: count }, () => ["Crash"] as const))
  yield* until(readDesk, ({ deadLetters }) => deadLetters === before + count)
})

/** Makes the clock pass a millisecond, which is the precision of the times that a confirmation compares. */
export const tick = Effect.sleep(2)

export const countActions = Tenant.transact(Admin.durableActions.counts("Desk"))

export const addDeadAction = Effect.gen(function*() {
  const before = (yield* countActions).dead
  yield* Effect.andThen(tick, (yield* Desk.client({ tuid })).call("Order"))
  yield* until(countActions, ({ dead }) => dead === before + 1)
})

export const Mail = Jobs.make("mail", { data: Schema.Null, maxAttempts: 1 })

export const addDeadJobs = Effect.fnUntraced(function*(...ids: ReadonlyArray<Tuple.Element>) {
  yield* tick
  for (const id of ids) {
    yield* Tenant.transact(Mail.add(id, null))
    const job = yield* Effect.flatMap(Mail.accept(), Effect.fromOption)
    yield* Tenant.transact(Mail.fail(job, "no such address"))
  }
})

export const readJobs = Effect.map(
  Tenant.transact(Mail.list()),
  ({ items }) => items.map(({ id, state }) => `${id} ${state}`).sort()
)
