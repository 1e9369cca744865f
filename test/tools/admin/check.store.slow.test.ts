/**
 * Tests that the consistency check finds each kind of corruption and reports nothing for a healthy tenant. The tests
 * corrupt rows by writing directly to the backend.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Schema, Stream } from "effect"
import { Admin, type Backend, DgenServer, Jobs, Tenant, Tuple } from "effect-dgen"
import { packValue } from "../../../src/internal/base/encoding/codec.ts"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Finding } from "../../../src/internal/tools/admin/check/finding.ts"
import { fastRestart, makeTests, overwrite, rowsUnder, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const payload = { text: Schema.String }
const options = {
  state: Schema.Struct({
    lines: Schema.Record(Schema.String, Schema.Int),
    long: Schema.String,
    from: Schema.Array(DgenServer.From)
  }),
  messages: {
    Write: DgenServer.cast({ payload }),
    Echo: DgenServer.call({ payload, success: Schema.String }),
    Later: DgenServer.call({ payload }),
    Fail: DgenServer.cast({ payload }),
    Work: DgenServer.cast({ payload, locks: true })
  }
} as const

class Journal extends DgenServer.Service<Journal>()("Journal", options) {}
class HostedJournal extends DgenServer.Service<HostedJournal>()("HostedJournal", { ...options, hosted: true }) {}

type State = typeof options.state.Type
const long = "x".repeat(250_000)

const handlers: any = {
  Write: ({ text }: any, state: State) =>
    DgenServer.noReply({ ...state, lines: { ...state.lines, [text]: 1 }, long: text === "long" ? long : "" }),
  Echo: ({ text }: any, state: State) => DgenServer.reply(text === "long" ? long : text, state),
  Later: (_: any, state: State, { from }: any) => DgenServer.noReply({ ...state, from: [from] }),
  Fail: () => Effect.die(new Error("handler failed")),
  Work: (_: any, state: State) => DgenServer.lock(state)
}
const init = Effect.succeed({ lines: {}, long: "", from: [] })
const behaviours = {
  started: Journal.behaviour({ init, handlers }),
  hosted: HostedJournal.behaviour({ init, handlers })
}
const blockingHandlers = { Work: () => Effect.never }
const tuid = ["journal", 7] as const

const kinds = {
  started: {
    run: Effect.asVoid(
      Journal.start(behaviours.started, { ...fastRestart, shutdownGrace: 0, tuid, deadLetterThreshold: 1 })
    ).pipe(
      Effect.provide(Journal.layerLocked(blockingHandlers))
    ),
    client: Journal.client({ tuid })
  },
  hosted: {
    run: Effect.asVoid(Layer.build(Layer.fresh(
      HostedJournal.layerHost(behaviours.hosted, {
        ...fastRestart,
        shutdownGrace: 0,
        lockTimeout: "1 hour",
        deadLetterThreshold: 1
      })
        .pipe(Layer.provide(HostedJournal.layerLocked(blockingHandlers)))
    ))),
    client: HostedJournal.client({ tuid }) as unknown as typeof Journal.client extends (...args: any) => infer R ? R
      : never
  }
}

const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (found) => Array.from(found))
const formatFinding = ({ kind, scope, problem }: Finding) => `${scope} ${kind}: ${problem}`
const assertHealthy = Effect.map(findings, (found) => assert.deepStrictEqual(found.map(formatFinding), []))

/** Prefix of the library's rows in the current tenant. */
const library = Effect.map(CurrentTenant, ({ prefix }) => Tuple.pack([1], prefix))

/** Returns the rows under a tuple prefix, and asserts that there is at least one. */
const requireRows = (base: Uint8Array, ...elements: Tuple.Tuple) => {
  const prefix = Tuple.pack(elements, base)
  return Effect.map(rowsUnder(prefix), (rows) => {
    assert.isAbove(rows.length, 0, `no row at ${JSON.stringify(elements)}`)
    return rows
  })
}

/**
 * Runs `program`, takes a snapshot of the tenant before its scope closes, and restores the snapshot afterwards. The
 * tenant then still has its locks and leases, and no running process can repair the rows that a test corrupts.
 */
const freezeTenant = <A, E, R>(program: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    const { prefix } = yield* CurrentTenant
    const rows = yield* Effect.scoped(Effect.andThen(program, rowsUnder(prefix)))
    yield* overwrite([
      { op: "clearRange", begin: prefix, end: Ranges.endOf(prefix) },
      ...rows.map((row): Backend.Mutation => ({ op: "set", ...row }))
    ])
    yield* assertHealthy
  })

/** Applies the corrupting mutations, asserts that the check reports `expected`, and restores the rows. */
const assertDetected = (
  description: string,
  expected: string,
  make: Effect.Effect<ReadonlyArray<Backend.Mutation>, unknown, any>
) =>
  Effect.gen(function*() {
    const mutations = yield* make
    const before = yield* Effect.forEach(mutations, (mutation) =>
      Effect.map(
        rowsUnder((mutation as any).key),
        (rows) => rows.filter((row) => Tuple.equalsBytes(row.key, (mutation as any).key))
      ))
    yield* overwrite(mutations)
    const found = (yield* findings).map(formatFinding)
    yield* overwrite(mutations.map((mutation, at): Backend.Mutation => {
      const [row] = before[at]!
      const { key } = mutation as any
      return row === undefined ? { op: "clear", key } : { op: "set", ...row }
    }))
    assert.isTrue(
      found.some((finding) => finding.includes(expected)),
      `${description}: "${expected}" is not in ${found.join("; ")}`
    )
    yield* assertHealthy
  }) as Effect.Effect<void, unknown, any>

const clear = (key: Uint8Array): Backend.Mutation => ({ op: "clear", key })
const set = (key: Uint8Array, value: Uint8Array): Backend.Mutation => ({ op: "set", key, value })
const junk = Uint8Array.from({ length: 40 }, (_, i) => 0xc1 ^ (i * 37) % 256)

storeSuite((store, backend) => {
  const test = makeTests(backend, "check")

  for (const [kind, { client, run }] of Object.entries(kinds)) {
    describe(`${store}: consistency check of a ${kind} server`, () => {
      test.slow(
        "the consistency check finds each kind of corruption in a server, and nothing in a healthy server",
        Effect.gen(function*() {
          const base = yield* library
          const server = Tuple.pack(["s", definitionName(kind), tuid], base)
          yield* assertHealthy
          yield* freezeTenant(Effect.gen(function*() {
            yield* run
            const journal = yield* client
            yield* journal.cast("Write", { text: "a" }, { idempotencyKey: "cast" })
            yield* journal.cast("Write", { text: "long" })
            yield* journal.call("Echo", { text: "long" }, { idempotencyKey: "echo" })
            yield* Effect.forkChild(Effect.ignore(journal.call("Later", { text: "" }, { idempotencyKey: "later" })))
            yield* until(journal.state, (state) => state?.from.length === 1)
            yield* journal.castLater("Write", { text: "t".repeat(2_000) }, { delay: "1 hour", id: "timer" })
            yield* journal.cast("Fail", { text: long })
            yield* journal.cast("Fail", { text: "short" })
            const row = Effect.map(Tenant.transact(Admin.servers.list()), ({ items }) => items[0])
            yield* until(row, (found) => found?.deadLetters === 2)
            yield* journal.cast("Work", { text: long }, { idempotencyKey: "locked" })
            yield* until(row, (found) => found?.lock !== undefined)
            yield* journal.castAll([["Write", { text: long }], ["Write", { text: "b" }]])
            yield* until(row, (found) => found?.queueLength === 3)
            yield* assertHealthy
          }))
          const at = (...elements: Tuple.Tuple) => requireRows(server, ...elements)
          const first = (...elements: Tuple.Tuple) => Effect.map(at(...elements), (rows) => rows[0]!)
          const last = (...elements: Tuple.Tuple) => Effect.map(at(...elements), (rows) => rows.at(-1)!)
          const assertFinding = (expected: string, make: Effect.Effect<Backend.Mutation, unknown, any>) =>
            assertDetected(expected, expected, Effect.map(make, (mutation) => [mutation]))
          const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
            Effect.map(row, ({ key }) => clear(key))
          const corrupted = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
            Effect.map(row, ({ key }) => set(key, junk))
          const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, server), junk))
          const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
            [`server unknown: unknown key ["other"]`, added("other")],
            [
              `server unreadable: the row ["header"] is damaged: the lock in the server's header cannot be decoded`,
              corruptHeader(first("header"))
            ],
            ["the server's main record is missing", cleared(first("header"))],
            ["the state cannot be decoded: ", corrupted(last("state"))],
            ["the state cannot be decoded: ", cleared(first("state"))],
            [`chunks: the row ["item",`, cleared(first("item"))],
            [
              `unreadable: the row ["item","none"] is damaged: its key is invalid`,
              Effect.succeed(set(Tuple.pack(["item", "none"], server), junk))
            ],
            [`unreadable: the row ["item",`, corrupted(last("item"))],
            ["messages, but found 2", Effect.map(first("push"), ({ key }) => set(key, new Uint8Array(8)))],
            [`unreadable: the row ["push"]`, corrupted(first("push"))],
            ["2 dead letters, but found 1", cleared(last("dead"))],
            [`chunks: the row ["dead",`, cleared(first("dead"))],
            [`unreadable: the row ["dead",`, corrupted(last("dead"))],
            ["dead letters, but found 2", cleared(first("deadCount"))],
            [`chunks: the row ["lock",`, cleared(first("lock"))],
            ["a message is stored for a locked handler whose lock is not held", added("lock", new Uint8Array(20), 0)],
            [`unreadable: the row ["wait","none"] is damaged: its key is invalid`, added("wait", "none")],
            [`unreadable: the row ["idem","echo"]`, corrupted(first("idem", "echo"))],
            ["idempotency key \"echo\" is not scheduled for deletion", cleared(findExpiryRow(base, kind, "echo"))],
            [`chunks: the row ["idemChunk","echo",`, cleared(first("idemChunk"))],
            ["a part of the reply of idempotency key \"none\"", added("idemChunk", "none", 1, 1)],
            [
              "key \"later\" belongs to an unfinished message, but its record and the list",
              cleared(first("idemOpen", "later"))
            ],
            ["an entry for the unfinished message of idempotency key \"none\"", added("idemOpen", "none")],
            ["cannot be found by its id", cleared(first("timerId"))],
            ["timer \"timer\" is listed by its id but has no due time stored", cleared(first("timer"))],
            [`unreadable: the row ["timer",`, corrupted(first("timer"))],
            ["that its main timer record does not refer to", cleared(first("agenda"))],
            [`unreadable: the row ["agenda"]`, corrupted(first("agenda"))],
            ["timers, but found 1", cleared(first("timerCount"))],
            ["is missing from its definition's list of servers", Effect.succeed(clear(listKey(base, kind)))],
            ["which has no state", Effect.succeed(set(listKey(base, kind, ["gone"]), new Uint8Array(0)))],
            [
              `definition unreadable: the row ["manifest"]`,
              Effect.succeed(set(Tuple.pack(["d", definitionName(kind), "manifest"], base), junk))
            ],
            [
              `definition unknown: unknown key ["other"]`,
              Effect.succeed(set(Tuple.pack(["d", definitionName(kind), "other"], base), junk))
            ],
            [`tenant unknown: unknown key ["other"]`, Effect.succeed(set(Tuple.pack(["other"], base), junk))],
            [`tenant unknown: unknown key ["s",7]`, Effect.succeed(set(Tuple.pack(["s", 7], base), junk))],
            [
              "process 0x0102 is not registered, but has left a row that tracks its commits",
              Effect.succeed(set(Tuple.pack(["p", Uint8Array.of(1, 2), "commit", 0], base), junk))
            ]
          ]
          for (const [expected, make] of cases) yield* assertFinding(expected, make)
          // A reply can be written after its caller's process has deleted its rows.
          yield* overwrite([set(Tuple.pack(["p", Uint8Array.of(3, 4), "reply", 0], base), junk)])
          yield* assertHealthy
          yield* assertDetected(
            "a missing lock message",
            "the message of its locked handler is lost",
            Effect.map(at("lock"), (rows) => rows.map(({ key }) => clear(key)))
          )
          yield* assertFinding(
            "key \"orphan\" belongs to an unfinished message that is not stored",
            Effect.succeed(set(Tuple.pack(["idem", "orphan"], server), packValue([1, 0, new Uint8Array(32), "none"])))
          )
          if (kind === "hosted") {
            const readyMarkers = yield* requireRows(base, "d", "HostedJournal", "ready")
            yield* assertFinding("has messages but no ready marker", Effect.succeed(clear(readyMarkers[0]!.key)))
            yield* assertFinding(
              "server [\"gone\"] is listed for a wake-up",
              Effect.succeed(set(Tuple.pack(["d", "HostedJournal", "alarm", 0, 7, ["gone"]], base), new Uint8Array(0)))
            )
            yield* assertFinding(
              "server [\"gone\"] is listed for a clean-up",
              Effect.succeed(
                set(Tuple.pack(["d", "HostedJournal", "expiry", 0, 7, ["gone"], ""], base), new Uint8Array(0))
              )
            )
          }
        })
      )
    })
  }

  describe(`${store}: consistency check of jobs`, () => {
    const Emails = Jobs.make("emails", {
      data: Schema.String,
      maxAttempts: 1,
      leaseTimeout: "1 hour",
      maxRunningPerConcurrencyKey: 1
    })
    test.slow(
      "the consistency check finds each kind of corruption in jobs, and nothing in healthy jobs",
      Effect.gen(function*() {
        const base = yield* library
        const type = Tuple.pack(["j", "emails"], base)
        const add = (id: string, data: string, more: Jobs.AddOptions = {}) =>
          Tenant.transact(Emails.add(id, data, { priority: 1, ...more }))
        yield* freezeTenant(Effect.gen(function*() {
          const started = yield* Deferred.make<void>()
          yield* add("finished", "")
          yield* add("dead", "dead")
          yield* Layer.build(Emails.layerWorker(
            ({ data, id }) =>
              data === "dead"
                ? Effect.die(new Error("delivery failed"))
                : id === "running"
                ? Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
                : Effect.void,
            { concurrency: 3, shutdownGrace: 0 }
          ))
          const counts = Effect.map(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]!.counts)
          yield* until(counts, ({ dead, finished }) => dead === 1 && finished === 1)
          yield* add("running", long, { concurrencyKey: "k", priority: 5 })
          yield* Deferred.await(started)
          yield* add("held", "", { concurrencyKey: "k" })
          yield* add("later", long, { delay: "1 hour" })
          yield* add("child", "", { dependsOn: { job: Emails, id: "later" } })
          yield* until(counts, ({ running }) => running === 1)
          yield* Layer.build(Emails.layerCron("yearly", { cron: "0 0 1 1 *", data: () => "" }))
          yield* until(Tenant.transact(Admin.schedules.list("emails")), ({ items }) => items.length === 1)
          // A key is held only after a worker has visited it.
          yield* until(rowsUnder(Tuple.pack(["next", "hold"], type)), (rows) => rows.length > 0)
        }))
        const first = (...elements: Tuple.Tuple) => Effect.map(requireRows(type, ...elements), (rows) => rows[0]!)
        const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) => Effect.map(row, ({ key }) => clear(key))
        const corrupted = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
          Effect.map(row, ({ key }) => set(key, junk))
        const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, type), new Uint8Array(0)))
        const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
          [`unreadable: the row ["job","finished"]`, corrupted(first("job", "finished"))],
          ["an entry that does not match job \"finished\"", cleared(first("job", "finished"))],
          ["job \"running\" has a lease but is not running", cleared(first("job", "running"))],
          ["has lost a part of its data", cleared(first("chunk", "later"))],
          [
            "a part of the data of job \"dead\" is stored, but the job does not use it",
            added("chunk", "dead", 1, 1)
          ],
          ["job \"dead\" is dead, but is missing from the list", cleared(first("ended", "dead"))],
          // With an end time in the past, the cleanup could remove this entry before the check.
          ["finished jobs, but found 2", added("ended", "finished", 2 ** 50, "none")],
          ["job \"later\" is pending, but is missing from the list", cleared(first("pending"))],
          ["job \"held\" is pending, but is missing from the list", cleared(first("now", 1, "k"))],
          ["job \"held\" is pending but not marked for workers", cleared(first("next", "hold"))],
          ["is listed as held, but the record of its waiting jobs is missing", cleared(first("next", "hold"))],
          ["is held but not listed as held", cleared(first("next", "hold-end"))],
          ["but none is running", cleared(first("concurrency", "k"))],
          ["is running without a stored lease", cleared(first("lease", "job"))],
          ["has no heartbeat, so the job is not retried", cleared(first("heartbeat"))],
          ["heartbeat matches no lease", Effect.succeed(set(heartbeatKey(type), Tuple.pack(["job", "none"])))],
          [
            "a \"dependents-id\" row belongs to job \"none\", which does not exist",
            Effect.succeed(set(Tuple.pack(["dependents-id", "none"], type), packValue([1, 1])))
          ],
          ["the dependent job \"child\" of type \"emails\" does not exist", cleared(first("job", "child"))],
          ["a \"parent\" row belongs to job \"child\", which does not exist", cleared(first("job", "child"))],
          [`unreadable: the row ["cron","yearly"]`, corrupted(first("cron", "yearly"))],
          [
            "concurrency key \"k\" has 1 running jobs",
            cleared(first("concurrency", "k")).pipe(
              Effect.as(set(Tuple.pack(["concurrency", "k"], type), encodeInt64(3)))
            )
          ],
          ["a concurrency key has 1 running jobs but no counter", cleared(first("concurrency", "k"))],
          ["pending jobs, but found", Effect.map(first("count"), ({ key }) => set(key, encodeInt64(77)))],
          [`jobs unknown: unknown key ["other"]`, added("other")]
        ]
        for (const [expected, make] of cases) {
          yield* assertDetected(expected, expected, Effect.map(make, (mutation) => [mutation]))
        }
      })
    )
  })
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "check-durable")
  const Mailer = DgenServer.Service<any>()("Mailer", {
    state: Schema.Int,
    messages: { Echo: DgenServer.call({ payload: { texts: Schema.Array(Schema.String) } }) },
    actions: { Send: DgenServer.durable({ payload }) }
  }) as any
  const behaviour = Mailer.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Echo: ({ texts }: { readonly texts: ReadonlyArray<string> }, state: number) =>
        DgenServer.reply(undefined, state, texts.map((text) => Mailer.action("Send", { text })))
    }
  })

  describe(`${store}: consistency check of durable actions`, () => {
    test.slow(
      "the consistency check finds each kind of corruption in an outbox, and nothing in a healthy outbox",
      Effect.gen(function*() {
        const base = yield* library
        const outbox = Tuple.pack(["a", "Mailer"], base)
        yield* freezeTenant(Effect.gen(function*() {
          const started = yield* Deferred.make<void>()
          const Actions = Mailer.layerActions({
            Send: () => Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
          })
          const mailer = yield* Effect.provide(
            Mailer.start(behaviour, { ...fastRestart, shutdownGrace: 0, tuid }),
            Actions
          ) as any
          yield* mailer.call("Echo", { texts: ["first", long, "last"] })
          yield* Deferred.await(started)
          yield* assertHealthy
        }) as Effect.Effect<void, unknown, any>)
        const first = (...elements: Tuple.Tuple) => Effect.map(requireRows(outbox, ...elements), (rows) => rows[0]!)
        const last = (...elements: Tuple.Tuple) => Effect.map(requireRows(outbox, ...elements), (rows) => rows.at(-1)!)
        const job = Effect.map(
          requireRows(base, "j", ["effect-dgen/durable", "Mailer", "Send"], "job"),
          ([row]) => row!
        )
        const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) => Effect.map(row, ({ key }) => clear(key))
        const corrupted = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
          Effect.map(row, ({ key }) => set(key, junk))
        const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, outbox), new Uint8Array(0)))
        const headProblem = "server missing: durable action \"Send\""
        const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
          [`${headProblem} has no job`, cleared(job)],
          [`${headProblem} is in an outbox that has lost the counter`, cleared(first("next"))],
          [`${headProblem} is missing from the definition's list of kinds of action`, cleared(first("tag"))],
          [`server unreadable: the row ["head",`, corrupted(first("head"))],
          [`server unreadable: the row ["next",`, corrupted(first("next"))],
          ["durable action 0 waits for an earlier action that is not in the outbox", cleared(first("head"))],
          ["the outbox is marked as in use but has no first durable action", cleared(first("head"))],
          ["is a durable action of [\"journal\",7], but is not first in that server's outbox", cleared(first("head"))],
          [
            "server counter: durable action 1 has a number that the outbox has not assigned yet (the next is 1)",
            setTo(first("next"), packValue(1))
          ],
          [`server unreadable: the row ["row",["journal",7],1,`, corrupted(last("row"))],
          [
            `server chunks: the row ["row",["journal",7],0,2,3] is damaged: it has 2 of 3 chunks`,
            cleared(first("row"))
          ],
          [
            `server chunks: the row ["row",["journal",7],0,1,3] is damaged: it has 2 of 3 chunks`,
            cleared(Effect.map(requireRows(outbox, "row"), ([, row]) => row!))
          ],
          ["shows 2 waiting durable actions, but found 1", cleared(last("row"))],
          ["shows 7 waiting durable actions, but found 2", setTo(first("rows"), encodeInt64(7))],
          [`unknown: unknown key ["other",1]`, added("other", 1)],
          [`chunks: the row ["row",["journal",7],0] is damaged`, added("row", tuid as any, 0)]
        ]
        for (const [expected, make] of cases) {
          yield* assertDetected(expected, expected, Effect.map(make, (mutation) => [mutation]))
        }
        yield* assertDetected(
          "an outbox head of another server that refers to the same job",
          "durable action \"Send\" is in this server's outbox, but does not belong to this server",
          Effect.map(first("head"), ({ value }) => [set(Tuple.pack(["head", ["journal", 8]], outbox), value)])
        )
      })
    )
  })
})

const setTo = (row: Effect.Effect<Backend.KeyValue, unknown, any>, value: Uint8Array) =>
  Effect.map(row, ({ key }) => set(key, value))

const definitionName = (kind: string) => kind === "hosted" ? "HostedJournal" : "Journal"

const listKey = (base: Uint8Array, kind: string, serverTuid: Tuple.Tuple = tuid) =>
  Tuple.pack(["d", definitionName(kind), "list", serverTuid], base)

const findExpiryRow = (base: Uint8Array, kind: string, key: string) => {
  const prefix = Tuple.pack(["d", definitionName(kind), "expiry"], base)
  return Effect.map(
    rowsUnder(prefix),
    (rows) => rows.find((row) => Tuple.unpack(row.key, prefix.length)[3] === key)!
  )
}

/** Returns a mutation that makes the lock in a header undecodable. */
const corruptHeader = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
  Effect.map(row, ({ key, value }): Backend.Mutation => {
    const corrupted = value.slice()
    // Corrupts the message kind that is stored in the lock.
    const at = Buffer.from(corrupted).indexOf("cast")
    corrupted[at] = 0x78
    return set(key, corrupted)
  })

const encodeInt64 = (count: number) => {
  const bytes = new Uint8Array(8)
  new DataView(bytes.buffer).setBigInt64(0, BigInt(count), true)
  return bytes
}

const heartbeatKey = (type: Uint8Array) =>
  new Uint8Array(Buffer.concat([Tuple.pack(["heartbeat"], type), Buffer.alloc(12, 7)]))
