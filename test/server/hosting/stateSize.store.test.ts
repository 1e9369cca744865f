/** Tests the limit on the size of a state, its warning and its metric, and the tools for large states. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Metric, Redacted, Schema, Stream } from "effect"
import { Admin, Backend, BackendError, DgenServer, Tenant } from "effect-dgen"
import { hash } from "node:crypto"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { StateOptions } from "../../../src/internal/tools/admin/servers/state.ts"
import { inOwnRuntime } from "../../support/ownRuntime.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { startConsumer } from "../startConsumer.ts"

import { atOnce } from "../../support/within.ts"
import {
  captureLogs,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  serverKeys,
  touches,
  until
} from "../support.ts"

const Item = Schema.Struct({ id: Schema.String, text: Schema.String })
const V1 = Schema.Struct({ items: Schema.Array(Item) })
const V2 = Schema.Struct({ lines: Schema.Array(Schema.Struct({ ...Item.fields, note: Schema.String })) })

const growth = { count: Schema.Int, bytes: Schema.Int, hasUuids: Schema.optionalKey(Schema.Boolean) }
type Growth = { readonly count: number; readonly bytes: number; readonly hasUuids?: boolean }

const messages = {
  Grow: DgenServer.call({ payload: growth, transactional: true }),
  GrowLater: DgenServer.cast({ payload: growth }),
  GrowLocked: DgenServer.call({ payload: growth, locks: true }),
  Keep: DgenServer.cast({ payload: Schema.Int }),
  Repeat: DgenServer.cast()
}

const uuidOf = (n: number) => hash("sha1", `${n}`).slice(0, 36)

const makeItems = (first: number, { bytes, count, hasUuids }: Growth) =>
  Array.from({ length: count }, (_, n) => ({ id: (hasUuids ? uuidOf : String)(first + n), text: "x".repeat(bytes) }))

const grow = ({ items }: typeof V1.Type, by: Growth) => ({ items: [...items, ...makeItems(items.length, by)] })

class Hosted extends DgenServer.Service<Hosted>()("List", { state: V1, messages, hosted: true }) {}

const makeBehaviour = (init = Effect.succeed({ items: makeItems(0, { count: 0, bytes: 0 }) })) =>
  Hosted.behaviour({
    init,
    handlers: {
      Grow: (by, state) => DgenServer.reply(undefined, grow(state, by)),
      GrowLater: (by, state) => DgenServer.noReply(grow(state, by)),
      GrowLocked: (_, state) => DgenServer.lock(state),
      Keep: (count, { items }) => DgenServer.noReply({ items: items.slice(0, count) }),
      Repeat: (_, { items }) => DgenServer.noReply({ items: [...items, items[0]!] })
    }
  })

const behaviour = makeBehaviour()
const locked = Hosted.layerLocked({
  GrowLocked: (by, state) => Effect.succeed(DgenServer.reply(undefined, grow(state, by)))
})
const tuid = ["list"]
const timeout = "1 minute"
const MEGABYTE = { count: 10, bytes: 100_000 }

const host = Effect.flatMap(
  Layer.build(
    Layer.fresh(Hosted.layerHost(behaviour, { ...fastRestart, lockTimeout: timeout }).pipe(Layer.provide(locked)))
  ),
  (context) => Effect.provide(Hosted.hosted({ tuid }), context)
)

/** Grows the state in steps until less than one step is left, without running a server. */
const fill = (step: Growth) => Effect.flip(Effect.forever(Tenant.transact(behaviour.callTx("Grow", step, { tuid }))))

const detail = Tenant.transact(Admin.servers.get("List", tuid))
const drained = until(detail, ({ queueLength }) => queueLength === 0)

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (findings) => assert.deepStrictEqual(findings, [])
)

/** Hosts a later version, in which every item has other keys and a note. */
const hostMigrated = (note: string, tenant = otherTenantLayer) => {
  class Next extends DgenServer.Service<Next>()("List", {
    state: DgenServer.versions(V1).to(V2, ({ items }) => ({ lines: items.map((item) => ({ ...item, note })) })),
    hosted: true,
    messages: { Drop: DgenServer.cast({ payload: Schema.Int }), GrowLater: messages.GrowLater }
  }) {}
  const next = Next.behaviour({
    init: Effect.succeed({ lines: [] }),
    handlers: {
      Drop: (count, { lines }) => DgenServer.noReply({ lines: lines.slice(count) }),
      GrowLater: (by, { lines }) =>
        DgenServer.noReply({ lines: [...lines, ...makeItems(1e6, by).map((item) => ({ ...item, note }))] })
    }
  })
  return Effect.flatMap(
    tenant,
    (other) =>
      inTenant(other)(
        Effect.andThen(Layer.build(Next.layerHost(next, { deadLetterThreshold: 1 })), Next.client({ tuid }))
      )
  )
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "size")

  describe(`${name}: the size of a state`, () => {
    test(
      "a message that would grow a state beyond the limit is rejected at once, however it is sent",
      Effect.gen(function*() {
        const error = yield* fill(MEGABYTE)
        assert.deepInclude(error, { _tag: "StateError", reason: "Rejected", server: "List" })
        const { stateSize, stateSizeLimit } = yield* detail
        assert.closeTo(stateSize!, 7_005_000, 5_000)
        assert.strictEqual(stateSizeLimit, DgenServer.STATE_LIMIT_BYTES)
        const server = yield* host
        const remote = yield* inTenant(yield* otherTenantLayer)(Hosted.client({ tuid }))
        const sends = [
          ["DeadLettered", server.call("Grow", MEGABYTE, { timeout })],
          ["DeadLettered", remote.call("Grow", MEGABYTE, { timeout })],
          ["DeadLettered", server.call("GrowLocked", MEGABYTE, { timeout })],
          ["HandlerCrashed", server.priorityCall("Grow", MEGABYTE, { timeout })]
        ] as const
        for (const [tag, send] of sends) {
          const failure = yield* atOnce(Effect.flip(send))
          assert.strictEqual(failure._tag, tag)
          assert.match(failure.message, /would grow to 8,0\d\d,\d+ bytes, and the limit is 8,000,000/)
        }
        // The third message would undo the second, so a batch as a whole stays within the limit.
        yield* remote.castAll([["GrowLater", { count: 1, bytes: 1 }], ["GrowLater", MEGABYTE], ["Keep", 71]])
        assert.deepInclude(yield* atOnce(drained), { deadLetters: 4 })
        assert.lengthOf((yield* remote.state)!.items, 71)
        yield* assertConsistent
      })
    )

    test(
      "a message that adds a second item with the same id is dead-lettered at once",
      Effect.gen(function*() {
        const server = yield* host
        yield* server.castAll([
          ["GrowLater", { count: 1, bytes: 1 }],
          ["Repeat"],
          ["GrowLater", {
            count: 1,
            bytes: 1
          }]
        ])
        assert.deepInclude(yield* atOnce(drained), { deadLetters: 1 })
        assert.lengthOf((yield* server.state)!.items, 2)
      })
    )

    test(
      "start fails if init returns a state beyond the limit",
      Effect.gen(function*() {
        const large = makeBehaviour(Effect.succeed({ items: makeItems(0, { count: 81, bytes: 100_000 }) }))
        const error = yield* Effect.flip(Effect.provide(startConsumer(Hosted, large, { tuid }), locked))
        assert.deepInclude(error, { _tag: "StateError", reason: "Rejected" })
      })
    )

    const migrates = (step: Growth, note: string) =>
      Effect.gen(function*() {
        yield* fill(step)
        const count = (yield* Effect.flatMap(Hosted.client({ tuid }), ({ state }) => state))!.items.length
        const next = yield* hostMigrated(note)
        yield* next.cast("Drop", 1)
        const migrated = yield* drained
        assert.deepInclude(migrated, { stateVersion: 2, deadLetters: 0 })
        assert.isAbove(migrated.stateSize!, DgenServer.STATE_LIMIT_BYTES)
        yield* next.castAll([["Drop", 1], ["GrowLater", { count: 1, bytes: 0 }], ["Drop", count - 5]])
        assert.deepInclude(yield* drained, { deadLetters: 1 })
        // Another process has no cached state, and so reads the stored rows.
        const other = yield* hostMigrated(note)
        assert.deepStrictEqual((yield* other.state)!.lines.map(({ id }) => Number(id)), [
          count - 3,
          count - 2,
          count - 1
        ])
        yield* assertConsistent
      })

    test.slow(
      "a state at the limit can be migrated to a larger one, which then accepts only messages that do not grow it",
      migrates({ count: 200, bytes: 3_000 }, "n".repeat(400))
    )

    test.nightly(
      "a state at the limit with very many small items can be loaded, migrated and emptied",
      // A remote store ends a transaction after five real seconds, in which a busy machine cannot rewrite the smallest items.
      Backend.Backend.use(({ isRemote }) =>
        migrates(isRemote ? { count: 1_000, bytes: 250 } : { count: 10_000, bytes: 0 }, "n".repeat(isRemote ? 40 : 20))
      )
    )

    // The test above covers the other stores.
    if (name === "MemoryBackend") {
      test.nightly(
        "a list of 100,000 small items with UUIDs can be written, checked and migrated",
        Effect.gen(function*() {
          for (let step = 0; step < 10; step++) {
            yield* Tenant.transact(behaviour.callTx("Grow", { count: 10_000, bytes: 1, hasUuids: true }, { tuid }))
          }
          yield* assertConsistent
          yield* (yield* hostMigrated("n")).cast("Drop", 1)
          assert.deepInclude(yield* drained, { stateVersion: 2, deadLetters: 0 })
        })
      )
    }

    for (const isChanged of [false, true]) {
      test.nightly(
        isChanged
          ? "a load that runs out of time starts again if the state has changed"
          : "a load that runs out of time is continued by the next attempt, and the migration runs once",
        Effect.gen(function*() {
          const add = (count: number) => Tenant.transact(behaviour.callTx("Grow", { count, bytes: 0 }, { tuid }))
          yield* Effect.forEach([5_500, 5_500], add)
          let [migrations, pages, attempt] = [0, 0, undefined as Attempt | undefined]
          class Next extends DgenServer.Service<Next>()("List", {
            state: DgenServer.versions(V1).to(V1, (state) => (migrations++, state)),
            hosted: true,
            messages: { Drop: DgenServer.call({ success: Schema.Int, transactional: true }) }
          }) {}
          const next = Next.behaviour({
            init: Effect.succeed({ items: [] }),
            handlers: { Drop: (_, { items }) => DgenServer.reply(items.length, { items: items.slice(1) }) }
          })
          const expire = () => attempt!.fail(new BackendError.TransactionTooOld({ message: "simulated" }))
          const { state } = yield* serverKeys(tuid, "List")
          const other = yield* interceptedTenant({
            reads: (begin) => Buffer.from(begin).indexOf(state) === 0 && ++pages === 1 ? expire() : undefined
          })
          const addOne = Effect.provide(add(1), yield* Effect.context<Tenant.Tenant>())
          const count = yield* inTenant(other)(Tenant.transact(Effect.gen(function*() {
            attempt = yield* CurrentAttempt
            const length = yield* next.callTx("Drop", undefined, { tuid })
            if (attempt.attemptNumber > 2) return length
            if (isChanged) yield* inOwnRuntime(Effect.orDie(addOne))
            return expire()
          })))
          assert.deepStrictEqual([count, migrations], isChanged ? [11_001, 2] : [11_000, 1])
          // On a remote store, each attempt also prefetches the first rows.
          if (!attempt!.keyspace.backend.isRemote) assert.strictEqual(pages, 2 * migrations)
          assert.lengthOf((yield* (yield* Next.client({ tuid })).state)!.items, count! - 1)
          yield* assertConsistent
        })
      )
    }

    test.slow(
      "a server whose migration returns too large a state waits, and no attempt is counted",
      Effect.gen(function*() {
        yield* Tenant.transact(behaviour.callTx("Grow", { count: 100, bytes: 0 }, { tuid }))
        const next = yield* hostMigrated("n".repeat(110_000))
        yield* next.cast("Drop", 1)
        const stuck = yield* until(detail, ({ problems }) => JSON.stringify(problems).includes("more data than fits"))
        assert.deepInclude(stuck, { queueLength: 1, attempts: 0, deadLetters: 0, stateVersion: 1 })
      })
    )

    test.slow(
      "a migration that always outlasts its transaction is reported, and no attempt is counted",
      Effect.gen(function*() {
        yield* Tenant.transact(behaviour.callTx("Grow", { count: 20, bytes: 100_000 }, { tuid }))
        const { header } = yield* serverKeys(tuid, "List")
        const reason = new BackendError.TransactionTooOld({ message: "too slow" })
        const expire = Effect.delay(Effect.fail(new BackendError.BackendError({ reason })), "6 seconds")
        let isSlow = true
        const slow = interceptedTenant({
          before: ({ mutations }) => isSlow && mutations.some(touches(header)) ? expire : Effect.void
        })
        const { layer, lines } = captureLogs()
        const next = yield* Effect.provide(hostMigrated("n", slow), layer)
        yield* next.castAll([["Drop", 1], ["Drop", 1]])
        const stuck = yield* Effect.delay(detail, "40 seconds")
        assert.deepInclude(stuck, { queueLength: 2, attempts: 0, deadLetters: 0, stateVersion: 1 })
        assert.include(JSON.stringify(stuck.problems), "too slow")
        assert.match(lines.join("\n"), /^Error List .* crashed/m)
        isSlow = false
        assert.deepInclude(yield* drained, { stateVersion: 2, deadLetters: 0 })
      })
    )

    test(
      "a growing state is recorded in a metric, and logged once at each level from half the limit",
      Effect.gen(function*() {
        const { layer, lines } = captureLogs()
        const measured = Effect.andThen(fill({ count: 5, bytes: 100_000 }), Metric.snapshot)
        const metrics = yield* Effect.provideService(Effect.provide(measured, layer), Metric.MetricRegistry, new Map())
        assert.deepStrictEqual(
          lines.filter((line) => !line.includes(" like this: ")).map((line) =>
            /^Warn List \["list"\]: .* (\d+)% of the size limit/.exec(line)?.[1]
          ),
          [
            "50",
            "75",
            "93"
          ]
        )
        const { state } = metrics.find(({ id }) => id === "effect_dgen_state_bytes")!
        assert.deepInclude(state, { count: 15, max: (yield* detail).stateSize })
      })
    )
  })

  describe(`${name}: a state in parts`, () => {
    const part = (options?: StateOptions) => Tenant.transact(Admin.servers.state("List", tuid, options))

    test.slow(
      "the tools report the size of a large state and show all of it in pages",
      Effect.gen(function*() {
        yield* Tenant.transact(behaviour.callTx("Grow", { count: 60, bytes: 50_000 }, { tuid }))
        const { state, stateSize } = yield* detail
        assert.closeTo(stateSize!, 3_003_000, 3_000)
        assert.deepStrictEqual(state, { _tag: "TooLarge", bytes: stateSize! })
        assert.deepStrictEqual((yield* part()).items, [{ key: "items", kind: "array", count: 60, value: undefined }])
        const first = yield* part({ path: ["items"] })
        const second = yield* part({ path: ["items"], cursor: first.cursor })
        assert.deepStrictEqual([first.items.length, second.items[0]!.key, second.cursor], [50, "50", undefined])
        let [text, cursor] = ["", undefined as string | undefined]
        do {
          const page = yield* part({ path: ["items", 59, "text"], cursor })
          text += page.value?._tag === "Shown" ? page.value.value : ""
          cursor = page.cursor
        } while (cursor !== undefined)
        assert.strictEqual(text, "x".repeat(50_000))
        const invalid = [
          { path: ["items", "length"] },
          { path: ["toString"] },
          { path: "items" },
          { cursor: "x" },
          { limit: 0 }
        ]
        for (const options of invalid) {
          assert.deepInclude(yield* Effect.flip(part(options as never)), { option: Object.keys(options)[0]! })
        }
      })
    )

    test(
      "no path reveals the contents or the keys of a redacted part",
      Effect.gen(function*() {
        const Pins = Schema.Redacted(Schema.Record(Schema.String, Schema.String))
        class Vault extends DgenServer.Service<Vault>()("List", {
          state: Schema.Struct({ owner: Schema.Struct({ pins: Pins, pin: Schema.Redacted(Schema.String) }) }),
          messages: {}
        }) {}
        const owner = { pins: Redacted.make({ secretKey: "secret" }), pin: Redacted.make("secret") }
        yield* Vault.start(Vault.behaviour({ init: Effect.succeed({ owner }), handlers: {} }), { tuid })
        for (const path of [[], ["owner"], ["owner", "pins"], ["owner", "pin"], ["owner", "pins", "secretKey"]]) {
          assert.notInclude(JSON.stringify({ ...yield* part({ path, values: true }), path: [] }), "secret")
        }
        const [existing, missing] = [["owner", "pins", "secretKey"], ["owner", "pins", "other"]]
        assert.deepStrictEqual((yield* part({ path: existing })).value, (yield* part({ path: missing })).value)
      })
    )
  })
})
