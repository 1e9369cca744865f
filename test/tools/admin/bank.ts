/** A hosted definition that fails in several ways, for the tests of what an operator sees first. */
import { Array as Arr, Effect, Layer, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { until } from "../../support/until.ts"

const Pin = Schema.Redacted(Schema.String)

const action = DgenServer.durable({ payload: { n: Schema.Int }, maxAttempts: 1 })

export class Bank extends DgenServer.Service<Bank>()("Bank", {
  hosted: true,
  state: Schema.Struct({ orders: Schema.Int, card: Schema.Struct({ pin: Pin }), pin: Pin }),
  events: Schema.Struct({ cents: Schema.Int, pin: Pin }),
  messages: {
    Crash: DgenServer.cast(),
    Wire: DgenServer.cast({ locks: true }),
    Order: DgenServer.call({ payload: Schema.Int })
  },
  actions: { Grant: action, Revoke: action }
}) {}

export const pin = Redacted.make("4711-".repeat(20))

const behaviour = Bank.behaviour({
  init: Effect.succeed({ orders: 0, card: { pin }, pin }),
  handlers: {
    Crash: () => Effect.die(new Error("out of ink")),
    Wire: (_, state) => DgenServer.lock(state),
    Order: (count, state) =>
      DgenServer.reply(
        undefined,
        { ...state, orders: state.orders + 1 },
        Arr.range(1, count).map((n) => n % 2 === 1 ? Bank.action("Grant", { n }) : Bank.action("Revoke", { n }))
      )
  }
})

/** Hosts the banks. The durable actions fail until `provider.isUp` is set, and are then appended to `provider.done`. */
export const hostBanks = Effect.fnUntraced(function*(options: DgenServer.HostOptions = {}) {
  const provider = { isUp: false, done: [] as Array<number> }
  const act = ({ n }: { readonly n: number }) =>
    Effect.suspend(() => provider.isUp ? Effect.sync(() => void provider.done.push(n)) : Effect.fail("closed"))
  const host = Bank.layerHost(behaviour, {
    restart: Schedule.spaced("1 hour"),
    lockTimeout: "1 minute",
    shutdownGrace: 0,
    ...options
  })
  yield* Layer.build(Layer.provide(Layer.fresh(host), [
    Bank.layerActions({ Grant: act, Revoke: act }),
    Bank.layerLocked({ Wire: () => Effect.die(new Error("no answer")) })
  ]))
  return provider
})

const readBank = (name: string) => Tenant.transact(Admin.servers.get("Bank", [name]))

/** Casts a message that crashes, and waits until it has failed. Returns its id. */
export const leaveFailing = Effect.fnUntraced(function*(name: string) {
  yield* (yield* Bank.client({ tuid: [name] })).cast("Crash")
  return (yield* until(readBank(name), ({ failingMessage }) => failingMessage !== undefined)).failingMessage!.id
})

/** Casts a message while no host runs, and moves it to the dead letters. */
export const leaveDeadLetter = Effect.fnUntraced(function*(name: string, tag: "Crash" | "Wire" = "Crash") {
  yield* Tenant.transact(Bank.castTx(tag, undefined, { tuid: [name] }))
  yield* Tenant.transact(Effect.gen(function*() {
    const { items } = yield* Admin.servers.queue("Bank", [name])
    yield* Admin.messages.deadLetter("Bank", [name], items[0]!.id)
  }))
})

export const leaveDeadActions = Effect.fnUntraced(function*(name: string, count: number) {
  const countDead = Effect.map(Tenant.transact(Admin.durableActions.counts("Bank")), ({ dead }) => dead)
  const before = yield* countDead
  yield* (yield* Bank.client({ tuid: [name] })).call("Order", count)
  yield* until(countDead, (dead) => dead === before + count)
})
