/** A server whose messages say how they fail, for the suites on poison messages, repairs and expiry. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schedule, Schema, Stream } from "effect"
import { Admin, Tenant, Transaction } from "effect-dgen"
import * as DgenServer from "./hostable.ts"
import { until } from "./support.ts"

const payload = Schema.String

export class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Struct({ items: Schema.Array(Schema.Struct({ id: Schema.String })) }),
  maxQueueLength: 500,
  maxTimers: 2,
  messages: {
    Put: DgenServer.cast({ payload }),
    Ask: DgenServer.call({ payload, success: Schema.String }),
    Tell: DgenServer.info({ payload }),
    Work: DgenServer.call({ payload, success: Schema.String, locks: true }),
    Hold: DgenServer.cast({ locks: true }),
    Ids: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

type State = { readonly items: ReadonlyArray<{ readonly id: string }> }

export const TUID = ["Desk"]

const LONG = "k".repeat(10_000)

/** The writes of the messages with these payloads. */
const WRITES: Record<string, Effect.Effect<unknown, DgenServer.TransactionError, Transaction.Transaction>> = {
  key: Transaction.set([LONG], new Uint8Array()),
  surrogate: Transaction.set(["\ud800"], new Uint8Array()),
  value: Transaction.set(["k"], new Uint8Array(100_001)),
  transaction: Effect.forEach(Array.from({ length: 101 }), (_, i) => Transaction.set([i], new Uint8Array(100_000))),
  timers: Effect.forEach([1, 2, 3], () => Desk.castLaterSelfTx("Put", "late", { delay: "1 day" })),
  cast: Effect.suspend(() => Desk.castSelfTx("Put", "x".repeat(5_000_001))),
  timerId: Desk.castLaterSelfTx("Put", "late", { delay: "1 day", id: LONG }),
  read: Effect.all([Effect.yieldNow, Transaction.get(["slow"]), Effect.yieldNow])
}

/** Starts the server. A message whose payload starts with "crash" crashes until `isFixed` is set. */
export const startDesk = Effect.fnUntraced(function*(options: DgenServer.Options = {}) {
  const control = { isFixed: false, hasRoom: false, runs: [] as Array<string>, lock: Latch.makeUnsafe(false) }
  const add = Effect.fnUntraced(function*(id: string, { items }: State) {
    control.runs.push(id)
    if (id.startsWith("crash") && !control.isFixed) {
      throw new Error(`${id.slice(0, 50_000)} failed`, { cause: new Error("the root cause") })
    }
    if (id === "blocked" && !control.isFixed && !control.hasRoom) {
      return yield* new DgenServer.QueueFull({ server: "Other", tuid: "[1]", length: 1, limit: 1 })
    }
    yield* WRITES[id] ?? Effect.void
    return { items: [...items, { id: id === "id" ? LONG : id }] }
  })
  const reply = (id: string, state: State) =>
    Effect.map(add(id, state), (next) => DgenServer.reply(id === "reply" ? "x".repeat(5_000_001) : id, next))
  const behaviour = Desk.behaviour({
    init: Effect.succeed({ items: [] }),
    handlers: {
      Put: (id, state) => Effect.map(add(id, state), (next) => DgenServer.noReply(next)),
      Tell: (id, state) => Effect.map(add(id, state), (next) => DgenServer.noReply(next)),
      Ask: reply,
      Work: (_, state) => DgenServer.lock(state),
      Hold: (_, state) => DgenServer.lock(state),
      Ids: (_, state) => DgenServer.reply(state.items.map(({ id }) => id), state)
    }
  })
  const locked = Desk.layerLocked({
    Work: (id) => Effect.succeed(DgenServer.update((state: State) => reply(id, state))),
    Hold: (_, state) => Effect.as(control.lock.await, DgenServer.noReply(state))
  })
  const server = yield* Desk.start(behaviour, { tuid: TUID, restart: Schedule.spaced("1 hour"), ...options }).pipe(
    Effect.provide(locked)
  )
  return { server, control }
})

export const queued = Effect.map(Tenant.transact(Admin.servers.queue("Desk", TUID)), ({ items }) => items)

export const detail = Tenant.transact(Admin.servers.get("Desk", TUID))

export const deadLetters = Effect.map(Tenant.transact(Admin.deadLetters.list("Desk", TUID)), ({ items }) => items)

/** Waits until a message has a retry time and the given number of failed attempts, and returns it. */
export const failing = (attempts = 1) =>
  Effect.map(
    until(detail, ({ failingMessage: row }) => row?.nextRetryAt !== undefined && row.attempts === attempts),
    ({ failingMessage }) => failingMessage!
  )

export const operate = <Name extends keyof typeof Admin.messages>(name: Name, id: string) =>
  Tenant.transact(Admin.messages[name]("Desk", TUID, id) as ReturnType<typeof Admin.messages.retry>)

export const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (findings) => assert.deepStrictEqual(findings, [])
)
