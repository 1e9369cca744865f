/** Fixture for the idempotency tests: a started and a hosted server that record each message that takes effect. */
import { Deferred, Effect, Exit, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { DefinitionSpace } from "../../../../src/internal/queue/spaces.ts"
import { Agendas } from "../../../../src/internal/server/storage/agenda/row.ts"
import {
  LongReplies,
  OpenRecords,
  recordKey,
  Records
} from "../../../../src/internal/server/storage/idempotency/records.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { Expiries } from "../../../../src/internal/server/storage/rows/alarmIndex.ts"
import type { AnyTable } from "../../../../src/internal/store/table/table.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { inTable } from "../../../support/matchers.ts"
import { fastRestart, interceptedTenant, rowsUnder, scan } from "../../support.ts"

export class Rejected extends Schema.TaggedError<Rejected>()("Rejected", { item: Schema.String }) {}

const payload = { item: Schema.String }
const messages = {
  /** Replies immediately. The item `no` fails, `die` crashes, and `long` produces a large reply. */
  Pay: DgenServer.call({ payload, success: Schema.String, error: Rejected }),
  Note: DgenServer.cast({
    payload: { item: Schema.String, times: Schema.Int.pipe(Schema.withDecodingDefaultKey(Effect.succeed(1))) }
  }),
  Bare: DgenServer.cast(),
  /** Defers its reply until `Reply` is called. */
  Later: DgenServer.call({ payload, success: Schema.String }),
  Reply: DgenServer.call({ payload }),
  Work: DgenServer.call({ payload, success: Schema.String, error: Rejected, locks: true }),
  WorkCast: DgenServer.cast({ payload, locks: true }),
  /** Terminates the server. Replies unless the item is `silently`. */
  End: DgenServer.call({ payload, success: Schema.String }),
  Count: DgenServer.call({ success: Schema.Array(Schema.String) })
}
const state = Schema.Struct({ done: Schema.Array(Schema.String), waiting: Schema.Array(DgenServer.From) })
type State = typeof state.Type
const options = { state, messages, idempotencyRetention: "1 hour" } as const

export class Checkout extends DgenServer.Service<Checkout>()("Checkout", options) {}
export class HostedCheckout
  extends DgenServer.Service<HostedCheckout>()("HostedCheckout", { ...options, hosted: true })
{}

const record = (state: State, item: string): State => ({ ...state, done: [...state.done, item] })

/** The item `die` crashes its handler until a test sets `isFixed`. */
export const poison = { isFixed: false }

const handlers = (definition: { readonly replyTo: typeof Checkout.replyTo }) => ({
  Pay: ({ item }: { readonly item: string }, state: State) => {
    if (item === "die" && !poison.isFixed) return Effect.die(new Error("poison"))
    if (item === "no") return Effect.fail(new Rejected({ item }))
    const next = record(state, item)
    const text = item === "long" ? "x".repeat(250_000) : `${item} ${next.done.length}`
    return Effect.succeed(
      item === "stop" ? DgenServer.stop("stop requested", next) : DgenServer.reply(text, next)
    )
  },
  Note: ({ item, times }: { readonly item: string; readonly times: number }, state: State) =>
    DgenServer.noReply(record(state, `${item} ${times}`)),
  Bare: (_: void, state: State) => DgenServer.noReply(record(state, "bare")),
  Later: (
    { item }: { readonly item: string },
    state: State,
    { from }: { readonly from: DgenServer.From }
  ) =>
    item === "immediate"
      ? Effect.as(definition.replyTo(from, Exit.succeed("immediate")), DgenServer.noReply(record(state, item)))
      : Effect.succeed(DgenServer.noReply({ done: [...state.done, item], waiting: [...state.waiting, from] })),
  Reply: ({ item }: { readonly item: string }, state: State) =>
    Effect.as(
      Effect.forEach(state.waiting, (from) => definition.replyTo(from, Exit.succeed(item))),
      DgenServer.reply(undefined, { ...state, waiting: [] })
    ),
  Work: ({ item }: { readonly item: string }, state: State) => DgenServer.lock(record(state, `lock ${item}`)),
  WorkCast: ({ item }: { readonly item: string }, state: State) => DgenServer.lock(record(state, `lock ${item}`)),
  End: ({ item }: { readonly item: string }, _state: State) =>
    item === "silently" ? DgenServer.noReply(DgenServer.terminate) : DgenServer.reply(item, DgenServer.terminate),
  Count: (_: void, state: State) => DgenServer.reply(state.done, state)
})

const init = Effect.succeed({ done: [], waiting: [] })
const behaviours = {
  started: Checkout.behaviour({ init, handlers: handlers(Checkout) as any }),
  hosted: HostedCheckout.behaviour({ init, handlers: handlers(HostedCheckout as any) as any })
}

export const tuid = ["checkout", 1]

/**
 * Creates locked handlers that block. `started` completes when a handler is running, and `release` lets it continue.
 */
export const gate = Effect.gen(function*() {
  const started = yield* Deferred.make<void>()
  const release = yield* Deferred.make<Effect.Effect<unknown, Rejected>>()
  const runs: Array<string> = []
  const handler = ({ item }: { readonly item: string }, state: State) =>
    Effect.gen(function*() {
      runs.push(item)
      yield* Deferred.succeed(started, undefined)
      yield* Effect.flatten(Deferred.await(release))
      return record(state, `worked ${item}`)
    })
  const locked = {
    Work: (payload: { readonly item: string }, state: State) =>
      Effect.map(handler(payload, state), (next) => DgenServer.reply(`worked ${payload.item}`, next)),
    WorkCast: (payload: { readonly item: string }, state: State) =>
      Effect.map(handler(payload, state), (next) => DgenServer.noReply(next))
  }
  return {
    locked: locked as any,
    started: Deferred.await(started),
    release: (then: Effect.Effect<unknown, Rejected> = Effect.void) => Deferred.succeed(release, then),
    runs
  }
})

const defaultLockedHandlers = {
  Work: () => Effect.succeed(DgenServer.reply("", { done: [], waiting: [] })),
  WorkCast: () => Effect.void
}

/** The started and the hosted variant of the server, each with its client and admin operations. */
export const kinds = {
  started: {
    hosted: false,
    run: (options: DgenServer.Options = {}, locked: any = defaultLockedHandlers) =>
      Effect.asVoid(Checkout.start(behaviours.started, { ...fastRestart, tuid, ...options })).pipe(
        Effect.provide(Checkout.layerLocked(locked))
      ),
    client: Checkout.client({ tuid }),
    kill: Effect.scoped(Effect.flatMap(Effect.suspend(() => startCheckout), (running) => running.kill)),
    unlock: Admin.servers.unlock("Checkout", tuid),
    castTx: (item: string, key?: string) =>
      Tenant.transact(
        Checkout.castTx("Note", { item, times: 1 }, { tuid, ...(key === undefined ? {} : { idempotencyKey: key }) })
      ),
    queue: Checkout.queue({ tuid })
  },
  hosted: {
    hosted: true,
    run: (options: DgenServer.Options = {}, locked: any = defaultLockedHandlers) => {
      const { consume: _, reset: __, ...host } = { lockTimeout: "1 minute" as const, ...fastRestart, ...options }
      return Effect.asVoid(Layer.build(Layer.fresh(
        HostedCheckout.layerHost(behaviours.hosted, host).pipe(Layer.provide(HostedCheckout.layerLocked(locked)))
      )))
    },
    kill: Effect.flatMap(HostedCheckout.client({ tuid }), (checkout) => checkout.kill),
    unlock: Admin.servers.unlock("HostedCheckout", tuid),
    client: HostedCheckout.client({ tuid }) as unknown as typeof Checkout.client extends (...args: any) => infer R ? R
      : never,
    castTx: (item: string, key?: string) =>
      Tenant.transact(
        HostedCheckout.castTx(
          "Note",
          { item, times: 1 },
          { tuid, ...(key === undefined ? {} : { idempotencyKey: key }) }
        )
      ),
    queue: HostedCheckout.queue({ tuid })
  }
}

/** Simulates another process. `waiting` completes when that process watches the idempotency record of `key`. */
export const observeWaiter = (key: string) =>
  Effect.gen(function*() {
    const { prefix } = yield* CurrentTenant
    const rows = ["Checkout", "HostedCheckout"].map((name) =>
      recordKey(new ServerKeys(prefix, tuid, { name, hosted: false }), key)
    )
    const waiting = yield* Deferred.make<void>()
    const context = yield* interceptedTenant({
      watched: (requests) =>
        requests.some((request) => rows.some((row) => Buffer.compare(request.key, row) === 0))
          ? Effect.asVoid(Deferred.succeed(waiting, undefined))
          : Effect.void
    })
    return { context, waiting: Deferred.await(waiting) }
  })

/** Returns the numbers of stored records, reply chunks, expiry entries of records, open-key entries and agendas. */
export const keyRows = Effect.gen(function*() {
  const rows = yield* scan(tuid)
  const count = (table: AnyTable) => rows.filter(inTable(table)).length
  const shared = yield* rowsUnder(DefinitionSpace.prefix((yield* CurrentTenant).prefix, []))
  // An expiry alarm ends with the empty string.
  const entries = shared.filter(({ key }) =>
    inTable(Expiries)(key) && !Buffer.from(key).toString("latin1").endsWith("\x02\0")
  )
  return [count(Records), count(LongReplies), entries.length, count(OpenRecords), count(Agendas)]
})

/** Starts another handle of the started server, without a consumer. */
export const startCheckout = Effect.provide(
  Checkout.start(behaviours.started, { tuid, consume: false }),
  Checkout.layerLocked(defaultLockedHandlers as any)
)
