/** Tests the `Admin` operations, which inspect and repair a tenant without access to the application's definitions. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Option, Redacted, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, Tenant, type Transaction, Tuple } from "effect-dgen"
import { manifestKey } from "../../../src/internal/server/storage/manifest/manifest.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { ScanPage } from "../../../src/internal/tools/admin/operation/scan.ts"
import type { MessageRow } from "../../../src/internal/tools/admin/servers/detail.ts"
import type { ServerListOptions, ServerRow } from "../../../src/internal/tools/admin/servers/list.ts"
import {
  fastRestart,
  inTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  scan,
  until
} from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { tenantRows } from "./populated.ts"

const payload = { text: Schema.String, pin: Schema.optionalKey(Schema.Redacted(Schema.String)) }
const options = {
  state: Schema.Struct({
    lines: Schema.Array(Schema.String),
    pins: Schema.Record(Schema.String, Schema.Redacted(Schema.String))
  }),
  messages: {
    Write: DgenServer.cast({ payload }),
    Read: DgenServer.call({ success: Schema.Array(Schema.String) }),
    Bare: DgenServer.cast(),
    /** Crashes until a test sets `bug.isFixed`. */
    Fail: DgenServer.cast({ payload }),
    Work: DgenServer.cast({ payload, locks: true })
  }
} as const

class Journal extends DgenServer.Service<Journal>()("Journal", options) {}
class HostedJournal extends DgenServer.Service<HostedJournal>()("HostedJournal", { ...options, hosted: true }) {}

type State = typeof options.state.Type

const bug = { isFixed: false }

const appendLine = (state: State, text: string, pin?: Redacted.Redacted<string>): State => ({
  lines: [...state.lines, text],
  pins: pin === undefined ? state.pins : { ...state.pins, [text]: pin }
})

const handlers: any = {
  Write: ({ pin, text }: any, state: State) => DgenServer.noReply(appendLine(state, text, pin)),
  Read: (_: void, state: State) => DgenServer.reply(state.lines, state),
  Bare: (_: void, state: State) => DgenServer.noReply(appendLine(state, "bare")),
  Fail: ({ text }: any, state: State) =>
    bug.isFixed ? Effect.succeed(DgenServer.noReply(appendLine(state, text))) : Effect.die(new Error("handler failed")),
  Work: (_: any, state: State) => DgenServer.lock(state)
}
const init = Effect.succeed({ lines: [], pins: {} })
const behaviours = {
  started: Journal.behaviour({ init, handlers }),
  hosted: HostedJournal.behaviour({ init, handlers })
}

const tuid = ["journal", 7] as const
const text = "[\"journal\",7]"
const blockingHandlers = { Work: () => Effect.never }

const kinds = {
  started: {
    name: "Journal",
    run: (options: DgenServer.Options = {}) =>
      Effect.asVoid(Journal.start(behaviours.started, { ...fastRestart, shutdownGrace: 0, tuid, ...options })).pipe(
        Effect.provide(Journal.layerLocked(blockingHandlers))
      ),
    client: Journal.client({ tuid })
  },
  hosted: {
    name: "HostedJournal",
    run: (options: DgenServer.Options = {}) => {
      const { consume: _, ...host } = {
        lockTimeout: "1 hour" as const,
        shutdownGrace: 0,
        ...fastRestart,
        ...options
      } as any
      return Effect.asVoid(Layer.build(Layer.fresh(
        HostedJournal.layerHost(behaviours.hosted, host).pipe(
          Layer.provide(HostedJournal.layerLocked(blockingHandlers))
        )
      )))
    },
    client: HostedJournal.client({ tuid }) as unknown as typeof Journal.client extends (...args: any) => infer R ? R
      : never
  }
}

const transact = <A, E>(effect: Effect.Effect<A, E, Transaction.Transaction>) => Tenant.transact(effect)
const firstServer = (filter: ServerListOptions = {}) =>
  Effect.map(transact(Admin.servers.list(filter)), ({ items }) => items[0])
/** Asserts that a value has no part that JSON refuses or loses, such as a bigint, a `Map` or `NaN`. */
const assertSerializable = <A>(value: A): A => {
  JSON.stringify(value, (key, part) => {
    const isContainer = Array.isArray(part) || part?.constructor === Object
    assert.isTrue(part === undefined || isContainer || Schema.is(Schema.Json)(part), `"${key}" is not JSON`)
    return part
  })
  return value
}

const Emails = Jobs.make("emails", {
  data: Schema.Struct({ to: Schema.String, code: Schema.Redacted(Schema.String) }),
  maxAttempts: 1
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "admin")
  for (const [kind, { client, name, run }] of Object.entries(kinds)) {
    describe(`${store}: admin operations on a ${kind} server`, () => {
      test(
        "Admin lists a server and returns its details, and hides redacted values under any options",
        Effect.gen(function*() {
          yield* run()
          const journal = yield* client
          yield* journal.cast("Write", { text: "a", pin: Redacted.make("1234") })
          yield* until(journal.call("Read"), (lines) => lines.length === 1)
          const listed = yield* firstServer()
          assert.deepInclude(assertSerializable(listed), {
            tuid: { text, elements: ["journal", 7] },
            definition: name,
            hosted: kind === "hosted",
            hasState: true,
            queueLength: 0,
            lock: undefined,
            deadLetters: 0,
            stuck: [],
            problems: []
          })
          for (const values of [false, true]) {
            const { manifest, state } = yield* transact(Admin.servers.get(name, tuid, { values }))
            assert.deepInclude(assertSerializable(state), {
              _tag: "Shown",
              value: { lines: ["a"], pins: { a: "<redacted>" } },
              isTruncated: false
            })
            assert.deepInclude(manifest, { name, hosted: kind === "hosted" })
            assert.deepStrictEqual(manifest?.messages.map(({ kind, tag }) => `${kind} ${tag}`), [
              "cast Write",
              "call Read",
              "cast Bare",
              "cast Fail",
              "cast Work"
            ])
          }
          assert.deepStrictEqual((yield* transact(Admin.servers.list({ definition: name }))).items, [listed!])
          assert.deepStrictEqual((yield* transact(Admin.servers.list({ prefix: ["journal"] }))).items, [listed!])
          assert.deepInclude(yield* Effect.flip(transact(Admin.servers.list({ definition: "Other" }))), {
            _tag: "NameNotFound",
            kind: "definition"
          })
          for (const none of [{ prefix: ["journal", 8] }, { stuck: true }]) {
            assert.deepStrictEqual((yield* transact(Admin.servers.list(none))).items, [])
          }
          const stats = yield* transact(Admin.tenants.stats())
          assert.deepInclude(stats.definitions.find((definition) => definition.name === name), {
            servers: 1,
            hosts: kind === "hosted" ? 1 : 0
          })
        })
      )
      test(
        "without a manifest, Admin hides values unless they are requested, and rejects a cast without writing",
        Effect.gen(function*() {
          yield* Effect.scoped(run())
          const journal = yield* client
          yield* journal.cast("Write", { text: "a" })
          yield* Effect.scoped(Effect.andThen(run(), until(journal.queueLength, (length) => length === 0)))
          yield* journal.cast("Write", { text: "b" })
          const { prefix } = yield* CurrentTenant
          yield* overwrite([{ op: "clear", key: manifestKey(prefix, name) }])
          assert.strictEqual((yield* transact(Admin.servers.get(name, tuid))).state?._tag, "Hidden")
          const [hidden] = (yield* transact(Admin.servers.queue(name, tuid))).items
          assert.strictEqual(hidden?.payload._tag, "Hidden")
          assert.strictEqual(hidden?.tag, "Write")
          const [shown] = (yield* transact(Admin.servers.queue(name, tuid, { values: true }))).items
          assert.deepInclude(shown?.payload, { _tag: "Shown", value: { text: "b" } })
          const before = yield* scan(tuid)
          const rejection = yield* Effect.flip(transact(Admin.servers.cast(name, tuid, "Bare")))
          assert.deepInclude(rejection, { _tag: "OperationRefused", reason: "noManifest" })
          assert.include(String(rejection.message), "Start or host one of its servers")
          assert.deepStrictEqual(yield* scan(tuid), before)
          // Starting or hosting the server writes the manifest again.
          yield* Effect.scoped(inTenant(yield* otherTenantLayer)(run()))
          assert.strictEqual((yield* transact(Admin.servers.get(name, tuid))).state?._tag, "Shown")
        })
      )
      test(
        "Admin.servers.queue pages through the queue and returns each message once",
        Effect.gen(function*() {
          yield* Effect.scoped(run())
          const journal = yield* client
          const texts = Array.from({ length: 25 }, (_, i) => `${i}`.padEnd(i === 7 ? 250_000 : 1))
          yield* journal.castAll(texts.map((text) => ["Write", { text }] as const))
          const found: Array<MessageRow> = []
          let cursor: string | undefined
          do {
            const page: Admin.Page<MessageRow> = yield* transact(
              Admin.servers.queue(name, tuid, { limit: 4, cursor })
            )
            assert.isAtMost(page.items.length, 4)
            found.push(...page.items)
            cursor = page.cursor
          } while (cursor !== undefined)
          assert.strictEqual(found.length, 25)
          assert.strictEqual(new Set(found.map(({ id }) => id)).size, 25)
          const long = found[7]!.payload
          assert.isTrue(long._tag === "Shown" && long.isTruncated && long.bytes > 250_000)
          assert.isBelow(JSON.stringify(long).length, 25_000)
          const listed = yield* firstServer({ olderThan: 0 })
          assert.deepInclude(listed, { queueLength: 25, stuck: ["oldMessage"] })
          assert.isAbove(listed!.oldestAt!.epochMilliseconds, 0)
        })
      )
      test.slow(
        "Admin lists, requeues and removes dead letters",
        Effect.gen(function*() {
          bug.isFixed = false
          yield* Effect.gen(function*() {
            yield* run({ deadLetterThreshold: 1 })
            const journal = yield* client
            yield* journal.castAll(
              ["a", "b", "c", "d"].map((text) => ["Fail", { text, pin: Redacted.make("secret") }] as const)
            )
            yield* until(firstServer(), (found) => found?.deadLetters === 4 && found.queueLength === 0)
            assert.deepStrictEqual((yield* firstServer({ stuck: true }))?.stuck, ["deadLetters"])
            const first = yield* transact(Admin.deadLetters.list(name, tuid, { limit: 3 }))
            const rest = yield* transact(Admin.deadLetters.list(name, tuid, { limit: 3, cursor: first.cursor }))
            const deadLetters = [...first.items, ...rest.items]
            assert.strictEqual(rest.cursor, undefined)
            assert.deepStrictEqual(
              deadLetters.map(({ attempts, tag }) => `${tag} ${attempts}`),
              Array(4).fill("Fail 1")
            )
            assert.deepStrictEqual(
              deadLetters.map(({ payload }) => payload._tag === "Shown" && payload.value),
              ["a", "b", "c", "d"].map((text) => ({ text, pin: "<redacted>" }))
            )
            assert.include(deadLetters[0]!.cause, "handler failed")
            bug.isFixed = true
            yield* transact(Admin.deadLetters.requeue(name, tuid, deadLetters[1]!.id))
            yield* until(journal.call("Read"), (lines) => lines.includes("b"))
            yield* transact(Admin.deadLetters.remove(name, tuid, deadLetters[0]!.id))
            for (const missingId of [deadLetters[0]!.id, deadLetters[1]!.id, "none", "key-00"]) {
              const removed = yield* Effect.flip(transact(Admin.deadLetters.remove(name, tuid, missingId)))
              const requeued = yield* Effect.flip(transact(Admin.deadLetters.requeue(name, tuid, missingId)))
              assert.deepStrictEqual([removed._tag, requeued._tag], ["NameNotFound", "NameNotFound"])
            }
            assert.strictEqual((yield* Admin.deadLetters.requeueAll(name, tuid)).requeued, 2)
            yield* until(journal.call("Read"), (lines) => lines.length === 3)
            bug.isFixed = false
            yield* journal.cast("Fail", { text: "e" })
            yield* until(firstServer(), (found) => found?.deadLetters === 1 && found.queueLength === 0)
            assert.strictEqual(yield* Admin.deadLetters.removeAll(name, tuid), 1)
            assert.strictEqual((yield* firstServer())?.deadLetters, 0)
          })
        })
      )
      test.nightly(
        "Admin.deadLetters.requeueAll requeues each dead letter once, even if it is dead-lettered again",
        Effect.gen(function*() {
          bug.isFixed = false
          yield* run({ deadLetterThreshold: 1 })
          const journal = yield* client
          yield* journal.castAll(Array.from({ length: 120 }, () => ["Fail", { text: "a" }] as const))
          yield* until(firstServer(), (found) => found?.deadLetters === 120)
          assert.strictEqual((yield* Admin.deadLetters.requeueAll(name, tuid)).requeued, 120)
          yield* until(firstServer(), (found) => found?.deadLetters === 120 && found.queueLength === 0)
        })
      )
      test(
        "Admin shows a lock with its message, and the message runs again after unlock",
        Effect.gen(function*() {
          yield* run()
          const journal = yield* client
          yield* journal.cast("Work", { text: "w", pin: Redacted.make("1") })
          yield* journal.cast("Write", { text: "behind" })
          yield* until(firstServer(), (found) => found?.lock !== undefined)
          const detail = yield* transact(Admin.servers.get(name, tuid))
          assert.deepInclude(detail.lock, { tag: "Work", kind: "cast", attempts: 0 })
          assert.deepInclude(detail.lockedMessage?.payload, { value: { text: "w", pin: "<redacted>" } })
          assert.strictEqual(detail.queueLength, 2)
          assert.include((yield* firstServer({ olderThan: 0 }))!.stuck, "longLock")
          assert.isTrue(yield* transact(Admin.servers.unlock(name, tuid)))
          // The message moves to the end of the queue and then locks the server again, with one more attempt recorded.
          yield* until(firstServer(), (found) => found?.lock?.attempts === 1)
          assert.deepStrictEqual(yield* journal.state.pipe(Effect.map((state) => state?.lines)), ["behind"])
        })
      )
      test(
        "Admin casts to a server, rejects invalid casts, kills the server, and then fails with NameNotFound",
        Effect.gen(function*() {
          yield* run()
          const journal = yield* client
          const other = yield* otherTenantLayer
          if (kind === "started") yield* until(firstServer(), (found) => found !== undefined)
          yield* inTenant(other)(
            transact(Admin.servers.cast(name, tuid, "Write", { text: "manual" }, { create: true }))
          )
          yield* until(journal.call("Read"), (lines) => lines.includes("manual"))
          yield* inTenant(other)(
            transact(Admin.servers.cast(name, tuid, "Bare", undefined, { idempotencyKey: "once" }))
          )
          yield* inTenant(other)(
            transact(Admin.servers.cast(name, tuid, "Bare", undefined, { idempotencyKey: "once" }))
          )
          yield* until(firstServer(), (found) => found?.queueLength === 0)
          assert.deepStrictEqual(yield* journal.call("Read"), ["manual", "bare"])
          const [key] = (yield* transact(Admin.servers.idempotencyKeys(name, tuid))).items
          assert.deepInclude(key, { idempotencyKey: "once", state: "completed", tag: "Bare" })
          const withValues = Admin.servers.idempotencyKeys(name, tuid, { values: true } as {})
          assert.include((yield* Effect.flip(transact(withValues))).message, `"values" is not a known option`)
          const invalidCasts: ReadonlyArray<readonly [string, unknown, string]> = [
            ["Read", undefined, "it is a call"],
            ["None", undefined, "there is no such message"],
            ["Bare", 1, "takes no payload"],
            ["Write", undefined, "takes a payload"],
            ["Write", { text: "", more: 1n }, "cannot be stored"],
            ["Write", "x".repeat(6_000_000), "exceeds the limit"]
          ]
          for (const [tag, payload, problem] of invalidCasts) {
            const error = yield* Effect.flip(transact(Admin.servers.cast(name, tuid, tag, payload)))
            assert.deepInclude(error, { _tag: "InvalidOption", server: name, tag })
            assert.include(error.message, problem)
          }
          assert.isFalse(yield* transact(Admin.servers.unlock(name, tuid)))
          yield* inTenant(other)(Admin.servers.kill(name, tuid))
          assert.deepStrictEqual(yield* scan(tuid), [])
          for (
            const none of [
              transact(Admin.servers.get(name, tuid)),
              transact(Admin.servers.unlock(name, tuid)),
              Admin.servers.kill(name, tuid)
            ]
          ) {
            assert.deepInclude(yield* Effect.flip(none as Effect.Effect<unknown, any>), {
              _tag: "NameNotFound",
              kind: "server"
            })
          }
          assert.deepStrictEqual((yield* transact(Admin.servers.list({ definition: name }))).items, [])
        })
      )
      test(
        "Admin lists and cancels timers",
        Effect.gen(function*() {
          yield* run()
          const journal = yield* client
          yield* journal.castLater("Write", { text: "t", pin: Redacted.make("1") }, { delay: "1 hour", id: "one" })
          yield* journal.castLater("Bare", undefined, { every: "2 hours", id: "two" })
          const first = yield* transact(Admin.servers.timers(name, tuid, { limit: 1 }))
          const second = yield* transact(Admin.servers.timers(name, tuid, { limit: 1, cursor: first.cursor }))
          assert.deepInclude(assertSerializable(first.items[0]), { id: "one", tag: "Write", recurrence: undefined })
          assert.deepInclude(first.items[0]?.payload, { value: { text: "t", pin: "<redacted>" } })
          assert.deepInclude(second.items[0], { id: "two", tag: "Bare", recurrence: { everyMillis: 7_200_000 } })
          assert.strictEqual(second.cursor, undefined)
          assert.strictEqual((yield* firstServer())?.timers, 2)
          yield* transact(Admin.servers.cancelTimer(name, tuid, "one"))
          assert.deepInclude(yield* Effect.flip(transact(Admin.servers.cancelTimer(name, tuid, "one"))), {
            _tag: "NameNotFound",
            kind: "timer"
          })
          assert.strictEqual((yield* journal.timers).length, 1)
        })
      )
    })
  }

  describe(`${store}: server listings, invalid arguments and corrupt rows`, () => {
    test(
      "Admin.servers.list leaves out no server when many have a large message",
      Effect.gen(function*() {
        const tuids = Array.from({ length: 24 }, (_, i) => [i])
        for (const tuid of tuids) {
          yield* transact(
            HostedJournal.castTx("Write", { text: "x".repeat(tuid[0]! % 6 === 0 ? 1 : 95_000) }, { tuid })
          )
        }
        const { cursor, items, scanned } = yield* transact(Admin.servers.list())
        assert.deepStrictEqual(items.map(({ tuid }) => tuid.elements), tuids)
        assert.deepStrictEqual([scanned, cursor], [24, undefined])
      })
    )

    test.slow(
      "Admin.servers.list returns each server once across pages and reports the number of servers scanned",
      Effect.gen(function*() {
        const tuids = Array.from({ length: 60 }, (_, i) => ["many", i])
        yield* Effect.forEach(
          tuids,
          (tuid) =>
            Effect.scoped(Journal.start(behaviours.started, { tuid, consume: false })).pipe(
              Effect.provide(Journal.layerLocked(blockingHandlers))
            ),
          { concurrency: 8 }
        )
        for (
          const filter of [{}, { definition: "Journal" }, { prefix: ["many"] }] satisfies ReadonlyArray<
            ServerListOptions
          >
        ) {
          let scanned = 0
          const found: Array<string> = []
          let cursor: string | undefined
          do {
            const page: ScanPage<ServerRow> = yield* transact(
              Admin.servers.list({ ...filter, limit: 7, cursor })
            )
            assert.isAtMost(page.items.length, 7)
            scanned += page.scanned
            found.push(...page.items.map(({ tuid }) => tuid.text))
            cursor = page.cursor
          } while (cursor !== undefined)
          assert.deepStrictEqual(found, tuids.map((tuid) => Admin.formatTuid(tuid)))
          assert.strictEqual(scanned, 60)
        }
        const all = yield* Stream.runCollect(Admin.servers.listAll({ limit: 9 }))
        assert.strictEqual(all.length, 60)
        const none = yield* transact(Admin.servers.list({ stuck: true }))
        assert.deepStrictEqual([none.items.length, none.scanned, none.cursor], [0, 60, undefined])
      })
    )
    test(
      "Admin rejects an invalid option, tuid or cursor and changes no row",
      Effect.gen(function*() {
        const rejection = (effect: Effect.Effect<unknown, any, any>) =>
          Effect.map(Effect.flip(transact(effect as any)), (error: any) => `${error._tag} ${error.option}`)
        const bad: ReadonlyArray<readonly [Effect.Effect<unknown, any, any>, string]> = [
          [Admin.servers.list({ limit: 0 }), "limit"],
          [Admin.servers.list({ limit: 1_001 }), "limit"],
          [Admin.servers.list({ cursor: "xyz" }), "cursor"],
          [Admin.servers.list({ cursor: 7 as any }), "cursor"],
          [Admin.servers.list({ definition: "" }), "definition"],
          [Admin.servers.list({ prefix: "journal" as any }), "prefix"],
          [Admin.servers.list({ olderThan: "soon" as any }), "olderThan"],
          [Admin.servers.list(7 as any), "options"],
          [Admin.servers.get("Journal", []), "tuid"],
          [Admin.servers.get("", tuid), "definition"],
          [Admin.servers.get("x".repeat(257), tuid), "definition"],
          [Admin.servers.get(tuid as any, tuid), "definition"],
          [Admin.servers.get("Journal", "journal" as any), "tuid"],
          [Admin.servers.get("Journal", ["x".repeat(10_000)]), "tuid"],
          [Admin.servers.queue("Journal", tuid, { limit: 201 }), "limit"],
          [Admin.servers.queue("Journal", tuid, { cursor: "'; DROP TABLE servers; --" }), "cursor"],
          [Admin.deadLetters.list("Journal", tuid, { cursor: "$(reboot)" }), "cursor"],
          [Admin.servers.cast("Journal", tuid, "Bare", undefined, { idempotencyKey: "" }), "idempotencyKey"],
          [Admin.servers.cancelTimer("Journal", tuid, ""), "id"],
          [Admin.jobs.list(undefined as any), "type"],
          [Admin.jobs.list("emails", { state: "lost" as any }), "state"],
          [Admin.jobs.list("x".repeat(2_000)), "type"]
        ]
        const before = yield* tenantRows
        for (const [effect, option] of bad) assert.strictEqual(yield* rejection(effect), `InvalidOption ${option}`)
        assert.deepStrictEqual(yield* tenantRows, before)
      })
    )
    test(
      "Admin reports corrupt rows as damaged, and can still kill their server",
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.provide(
          Journal.start(behaviours.started, { tuid, consume: false }),
          Journal.layerLocked(blockingHandlers)
        ))
        const journal = yield* Journal.client({ tuid })
        yield* journal.castAll([["Bare"], ["Bare"]])
        const { prefix } = yield* CurrentTenant
        const server = Tuple.pack(["s", "Journal", tuid], Tuple.pack([1], prefix))
        const at = (name: string, ...rest: Tuple.Tuple) => Tuple.pack([name, ...rest], server)
        const junk = Uint8Array.from({ length: 40 }, (_, i) => (i * 37) % 256)
        const rows = yield* rowsUnder(at("item"))
        yield* overwrite([
          { op: "set", key: at("header"), value: junk },
          { op: "set", key: rows[0]!.key, value: junk },
          { op: "set", key: at("dead", 7), value: junk },
          { op: "set", key: at("timer", 7), value: junk },
          { op: "set", key: at("idem", 7), value: junk }
        ])
        const found = yield* firstServer()
        assert.include(found!.stuck, "damaged")
        assert.isAtLeast(found!.problems.length, 2)
        const detail = yield* transact(Admin.servers.get("Journal", tuid, { values: true }))
        assert.strictEqual(detail.state, undefined)
        const { items: messages } = yield* transact(Admin.servers.queue("Journal", tuid, { values: true }))
        assert.deepStrictEqual(messages.map(({ payload }) => payload._tag), ["Unreadable", "Shown"])
        assert.strictEqual(
          (yield* transact(Admin.deadLetters.list("Journal", tuid))).items[0]?.payload._tag,
          "Unreadable"
        )
        assert.isDefined((yield* transact(Admin.servers.timers("Journal", tuid))).items[0]?.problem)
        assert.strictEqual((yield* transact(Admin.servers.idempotencyKeys("Journal", tuid))).items[0]?.state, "damaged")
        const { items: deadLetters } = yield* transact(Admin.deadLetters.list("Journal", tuid))
        yield* transact(Admin.deadLetters.remove("Journal", tuid, deadLetters[0]!.id))
        yield* Admin.servers.kill("Journal", tuid)
        assert.deepStrictEqual(yield* scan(tuid), [])
      })
    )
  })

  describe(`${store}: admin operations on jobs`, () => {
    const add = (id: Tuple.Element, at?: number) =>
      transact(Emails.add(id, { to: `${String(id)}@b`, code: Redacted.make("top") }, { scheduledAt: at }))
    const failingWorker = Emails.layerWorker(() => Effect.die(new Error("delivery failed")))
    test(
      "Admin lists job types and jobs, and hides redacted values",
      Effect.gen(function*() {
        yield* add("a")
        yield* add(["b", 1], Date.parse("2100-01-01"))
        // A producer writes the manifest only if its data has secrets.
        yield* transact(Jobs.make("notes", { data: Schema.String }).add("a", "text"))
        const hidden = yield* transact(Admin.jobs.get("notes", "a"))
        assert.strictEqual(hidden.data._tag, "Hidden")
        yield* Effect.scoped(Effect.andThen(
          Layer.build(failingWorker),
          until(transact(Admin.jobs.list("emails", { state: "dead" })), ({ items }) => items.length === 1)
        ))
        const [type] = (yield* transact(Admin.jobs.types())).items
        assert.deepInclude(assertSerializable(type), {
          type: { text: "\"emails\"", json: "emails" },
          counts: { pending: 1, due: 0, delayed: 1, running: 0, finished: 0, dead: 1 },
          isPaused: false,
          hasManifest: true
        })
        const first = yield* transact(Admin.jobs.list("emails", { limit: 1, values: true }))
        const second = yield* transact(Admin.jobs.list("emails", { limit: 1, cursor: first.cursor, values: true }))
        assert.strictEqual(second.cursor, undefined)
        const [a, b] = [...first.items, ...second.items]
        assert.deepInclude(assertSerializable(a), { state: "dead", attempts: 1, id: { text: "\"a\"", json: "a" } })
        assert.deepInclude(a!.data, { value: { to: "a@b", code: "<redacted>" } })
        assert.include(a!.error, "delivery failed")
        assert.deepInclude(b, { state: "pending", id: { text: "[\"b\",1]", json: ["b", 1] } })
        const { waitsFor, ...shown } = yield* transact(Admin.jobs.get("emails", ["b", 1], { values: true }))
        assert.deepStrictEqual([shown, waitsFor?.kind], [b, "delay"])
        assert.strictEqual((yield* Effect.flip(transact(Admin.jobs.get("emails", "c"))))._tag, "JobNotFound")
        assert.strictEqual((yield* Stream.runCollect(Admin.jobs.listAll("emails", { limit: 1 }))).length, 2)
      })
    )
    test(
      "Admin requeues a running or finished job only if that state is named",
      Effect.gen(function*() {
        const requeue = (state?: Jobs.JobState) => transact(Admin.jobs.requeue("emails", "a", { state }))
        const accept = Effect.map(Emails.accept(), Option.getOrThrow)
        const assertRefused = Effect.fnUntraced(function*(actual: Jobs.JobState) {
          for (const seen of [undefined, "pending", "dead"] as const) {
            assert.include((yield* Effect.flip(requeue(seen))).message, `is ${actual}`)
          }
        })
        const first = yield* Effect.andThen(add("a"), accept)
        yield* assertRefused("running")
        yield* transact(Emails.finish(first))
        yield* assertRefused("finished")
        assert.strictEqual(yield* requeue("finished"), "pending")
        const second = yield* accept
        assert.include((yield* Effect.flip(requeue("finished"))).message, "is running")
        yield* Effect.andThen(requeue("running"), transact(Emails.finish(second)))
        assert.strictEqual(yield* transact(Emails.getState("a")), "pending")
      })
    )
    test(
      "Admin requeues and removes jobs, singly and in bulk, and pauses and resumes their type",
      Effect.gen(function*() {
        yield* Effect.forEach(["a", "b", "c"], (id) => add(id))
        yield* Effect.scoped(Effect.andThen(
          Layer.build(failingWorker),
          until(transact(Admin.jobs.list("emails", { state: "dead" })), ({ items }) => items.length === 3)
        ))
        yield* transact(Admin.jobs.pause("emails"))
        assert.strictEqual((yield* transact(Admin.jobs.types())).items[0]?.isPaused, true)
        assert.strictEqual(yield* transact(Admin.jobs.requeue("emails", "a")), "pending")
        const progress: Array<number> = []
        assert.strictEqual(
          yield* Admin.jobs.requeueAll("emails", { onProgress: (count) => void progress.push(count) }),
          2
        )
        assert.deepStrictEqual(progress, [2])
        const sent = yield* Deferred.make<string>()
        yield* Layer.build(Emails.layerWorker((job) => Effect.asVoid(Deferred.succeed(sent, String(job.id)))))
        yield* transact(Admin.jobs.resume("emails"))
        assert.strictEqual(yield* Deferred.await(sent), "a")
        yield* until(transact(Admin.jobs.types()), ({ items }) => items[0]?.counts.finished === 3)
        yield* transact(Admin.jobs.remove("emails", "a"))
        assert.strictEqual((yield* Effect.flip(transact(Admin.jobs.remove("emails", "a"))))._tag, "JobNotFound")
        assert.strictEqual(yield* Admin.jobs.removeAll("emails", { state: "finished" }), 2)
        assert.deepStrictEqual((yield* transact(Admin.jobs.list("emails"))).items, [])
      })
    )
    test(
      "removing a running job of a type with maxRunning lets a pending job start",
      Effect.gen(function*() {
        const Limited = Jobs.make("one", { data: Schema.Int, maxRunning: 1 })
        yield* transact(Limited.add("a", 1))
        const started = yield* Deferred.make<void>()
        const second = yield* Deferred.make<void>()
        yield* Layer.build(Limited.layerWorker(
          (job) =>
            job.data === 1
              ? Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
              : Effect.asVoid(Deferred.succeed(second, undefined)),
          { concurrency: 2 }
        ))
        yield* Deferred.await(started)
        yield* transact(Limited.add("b", 2))
        const other = yield* otherTenantLayer
        yield* inTenant(other)(transact(Admin.jobs.remove("one", "a")))
        yield* Deferred.await(second)
      })
    )
    test(
      "Admin lists, pauses, resumes and resets schedules",
      Effect.gen(function*() {
        yield* Layer.build(Emails.layerCron("nightly", {
          cron: "0 3 * * *",
          timeZone: "Europe/Berlin",
          data: () => ({ to: "all", code: Redacted.make("top") })
        }))
        yield* until(transact(Admin.jobs.types()), ({ items }) => items[0]?.schedules === 1)
        const [schedule] = (yield* transact(Admin.schedules.list("emails"))).items
        assert.deepInclude(assertSerializable(schedule), {
          name: "nightly",
          cron: "0 3 * * *",
          timeZone: "Europe/Berlin"
        })
        yield* transact(Admin.schedules.pause("emails", "nightly"))
        assert.isTrue((yield* transact(Admin.schedules.list("emails"))).items[0]?.isPaused)
        yield* transact(Admin.schedules.resume("emails", "nightly"))
        yield* transact(Admin.schedules.reset("emails", "nightly"))
        const error = yield* Effect.flip(transact(Admin.schedules.reset("emails", "none")))
        assert.deepInclude(error, { _tag: "NameNotFound", kind: "schedule" })
      })
    )
  })
})
