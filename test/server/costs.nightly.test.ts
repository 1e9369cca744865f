/**
 * Counts the reads and writes of a message whose definition has no idempotency keys, limits, versions or durable
 * actions.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Logger, Schema, type Scope } from "effect"
import { type Backend, DgenServer, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { WatchKeys } from "../../src/internal/queue/notificationLog.ts"
import { getIndexKeys, ReadyMarkers, ServerList } from "../../src/internal/queue/readyIndex.ts"
import { Outboxes } from "../../src/internal/server/features/outbox/layout.ts"
import { Alarms } from "../../src/internal/server/storage/rows/alarmIndex.ts"
import type * as Table from "../../src/internal/store/table/table.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { inTenant, interceptedTenant, serverKeys } from "./support.ts"

const messages = {
  Count: DgenServer.call({ success: Schema.Int }),
  Read: DgenServer.call({ success: Schema.Int }),
  Add: DgenServer.cast()
}

class Plain extends DgenServer.Service<Plain>()("Plain", { state: Schema.Int, messages, actions: { Notify: {} } }) {}

class Hosted extends DgenServer.Service<Hosted>()("Hosted", {
  state: Schema.Int,
  messages,
  actions: { Notify: {} },
  hosted: true
}) {}

const behaviour = Plain.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Count: (_, n) => DgenServer.reply(n + 1, n + 1, [Plain.action("Notify", {})]),
    Read: (_, n) => DgenServer.reply(n, n),
    Add: (_, n) => DgenServer.noReply(n + 1, [Plain.action("Notify", {})])
  }
})

const hostedBehaviour = Hosted.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Count: (_, n) => DgenServer.reply(n + 1, n + 1, [Hosted.action("Notify", {})]),
    Read: (_, n) => DgenServer.reply(n, n),
    Add: (_, n) => DgenServer.noReply(n + 1, [Hosted.action("Notify", {})])
  }
})

const isUnder = (prefix: Uint8Array, key: Uint8Array): boolean =>
  Buffer.from(key.subarray(0, prefix.length)).equals(Buffer.from(prefix))

/** Returns the first tuple element of a key after `prefix`, or `undefined` if the key has another prefix. */
const keyNameUnder = (prefix: Uint8Array) => (key: Uint8Array): string | undefined => {
  if (!isUnder(prefix, key)) return undefined
  const [name] = Tuple.unpack(key.subarray(0, key.indexOf(0, prefix.length + 1) + 1), prefix.length)
  return String(name)
}

/** Creates a tenant layer that records reads and writes of a server's keys and of its definition's indexes. */
const recordKeyAccess = (definition: string, tuid: Tuple.Tuple) =>
  Effect.gen(function*() {
    const { prefix } = yield* serverKeys(tuid, definition)
    const tenant = yield* CurrentTenant
    const name = keyNameUnder(prefix)
    const prefixOf = (table: Table.AnyTable) => table.prefixOf(getIndexKeys(tenant.prefix, "Hosted"))
    const indexPrefixes = {
      ready: prefixOf(ReadyMarkers),
      watch: prefixOf(WatchKeys),
      alarmIndex: prefixOf(Alarms),
      listed: prefixOf(ServerList)
    }
    const seen: Array<string> = []
    const waits = { idle: yield* Deferred.make<void>() }
    const record = (operation: string, key: Uint8Array) => {
      const found = name(key) ?? Object.entries(indexPrefixes).find(([, indexPrefix]) => isUnder(indexPrefix, key))?.[0]
      // A host can scan its watch keys, ready index and alarm index at any time.
      const isHostScan = operation === "range" && (found === "watch" || found === "ready" || found === "alarmIndex")
      if (found !== undefined && !isHostScan) seen.push(`${operation} ${found}`)
      // No outbox key outside the server's prefix may be accessed.
      else assert.isFalse(isOutboxKey(tenant.prefix, key), operation)
    }
    const signalIdle = Effect.suspend(() => Effect.asVoid(Deferred.succeed(waits.idle, undefined)))
    const context = yield* interceptedTenant({
      gets: (key) => record("get", key),
      reads: (begin) => record("range", begin),
      watched: (watches) => watches.some(({ key }) => isUnder(prefix, key)) ? signalIdle : Effect.void,
      before: ({ mutations }) =>
        Effect.sync(() => {
          for (const mutation of mutations) {
            record(mutation.op, mutation.op === "clearRange" ? mutation.begin : mutation.key)
          }
        }),
      after: ({ mutations }) =>
        mutations.some((mutation) => mutation.op === "clear" && isUnder(indexPrefixes.ready, mutation.key))
          ? signalIdle
          : Effect.void
    })
    return {
      context,
      /** Waits until the server is idle for the first time. */
      firstIdle: Effect.suspend(() => Deferred.await(waits.idle)),
      /** Returns the reads and writes of an effect. */
      costs: (run: Effect.Effect<unknown, unknown>) =>
        Effect.suspend(() => {
          seen.length = 0
          return Effect.map(run, () => seen.toSorted())
        }),
      /** Returns the reads and writes from the start of an effect until the server is idle. */
      costsUntilIdle: (run: Effect.Effect<unknown, unknown>) =>
        Effect.gen(function*() {
          waits.idle = yield* Deferred.make<void>()
          seen.length = 0
          yield* run
          yield* Deferred.await(waits.idle)
          return seen.toSorted()
        })
    }
  })

const inMemory = (run: Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) =>
  run.pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["costs"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
    Effect.provide(Logger.layer([]))
  )

const splitList = (text: string) => text.split(", ")

/** Reads and writes in the two commits of a cast, for both started and hosted servers. */
const CAST = splitList("add push, clear item, get header, range item, set header, versionstampedKey item")

/**
 * Additional cost for a hosted server: the ready marker is set, then cleared with the counters when the queue is empty.
 */
const HOSTED = splitList("add watch, clear ready, clear pop, clear push, get agenda, set ready")

describe("the store cost of a definition without optional features", () => {
  itVirtual(
    "a started server makes no reads or writes for features that it does not use",
    () =>
      inMemory(Effect.gen(function*() {
        const { context, costs, costsUntilIdle, firstIdle } = yield* recordKeyAccess("Plain", ["plain"])
        const start = Plain.start(behaviour, { tuid: ["plain"] }).pipe(
          Effect.provide(Plain.layerActions({ Notify: () => Effect.void })),
          inTenant(context)
        )
        const plain = yield* start
        yield* firstIdle
        yield* plain.call("Count")
        assert.deepStrictEqual(yield* costs(plain.call("Read")), ["get header", "range item"])
        assert.deepStrictEqual(yield* costs(plain.call("Count")), [
          "get header",
          "range item",
          "set header",
          "set state"
        ])
        // The consumer handles the cast and polls once more before it waits.
        const waiting = splitList("get agenda, get header, range item")
        assert.deepStrictEqual(
          yield* costsUntilIdle(plain.cast("Add")),
          [...CAST, "set state", "add pop", ...waiting].sort()
        )
        yield* plain.stop()
        const opened = Effect.flatMap(start, (again) => Effect.andThen(firstIdle, again.call("Read")))
        // The start, the consumer's first poll, and a call that loads the state.
        assert.deepStrictEqual(
          yield* costsUntilIdle(Effect.scoped(opened)),
          splitList("get agenda, get header, get header, get header, range item, range item, range state, range state")
        )
      }))
  )

  itVirtual(
    "a hosted server makes no reads or writes for features that it does not use",
    () =>
      inMemory(Effect.gen(function*() {
        const { context, costs, costsUntilIdle } = yield* recordKeyAccess("Hosted", ["hosted"])
        const host = Hosted.layerHost(hostedBehaviour).pipe(
          Layer.provide(Hosted.layerActions({ Notify: () => Effect.void }))
        )
        const hosting = <A, E, R>(run: Effect.Effect<A, E, R>) =>
          Effect.andThen(Layer.build(host), run).pipe(Effect.scoped, inTenant(context))
        const client = yield* Hosted.client({ tuid: ["hosted"] }).pipe(inTenant(context))
        yield* hosting(Effect.gen(function*() {
          const creation = splitList("set listed")
          assert.deepStrictEqual(yield* costsUntilIdle(client.cast("Add")), [...CAST, ...HOSTED, ...creation].sort())
          assert.deepStrictEqual(yield* costsUntilIdle(client.cast("Add")), [...CAST, ...HOSTED].sort())
          assert.deepStrictEqual(yield* costs(client.call("Read")), ["get header", "range item"])
          assert.deepStrictEqual(yield* costs(client.call("Count")), [
            "get header",
            "range item",
            "set header"
          ])
        }))
        // A new host finds the state in the header.
        assert.deepStrictEqual(
          yield* hosting(costsUntilIdle(client.cast("Add"))),
          [...CAST, ...HOSTED].sort()
        )
      }))
  )
})

/** Returns whether a key belongs to one of the tenant's outboxes. */
const isOutboxKey = (tenantPrefix: Uint8Array, key: Uint8Array): boolean =>
  isUnder(Outboxes.prefix(tenantPrefix, []), key)
