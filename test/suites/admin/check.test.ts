/**
 * Tests that the consistency check finds each kind of corruption and reports nothing for a healthy tenant. The tests
 * corrupt rows by writing directly to the backend.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer, Schema, Stream } from "effect"
import { Admin, type Backend, DgenServer, Jobs, Tenant, Tuple } from "effect-dgen"
import { packValue } from "../../../src/internal/encoding/codec.ts"
import * as Ranges from "../../../src/internal/encoding/tuple/ranges.ts"
import { CurrentTenant } from "../../../src/internal/tenant/service.ts"
import { fastRestart, overwrite, rowsUnder, makeTests, until } from "../server/support.ts"
import { storeSuite } from "../store.ts"

const payload = { text: Schema.String }
const options = {
  state: Schema.Struct({
    lines: Schema.Record(Schema.String, Schema.Int),
    long: Schema.String,
    from: Schema.Array(DgenServer.From)
  }),
  messages: {
    Write: DgenServer.cast({ payload }),
    Ask: DgenServer.call({ payload, success: Schema.String }),
    Later: DgenServer.call({ payload }),
    Fail: DgenServer.cast({ payload }),
    Work: DgenServer.cast({ payload, locks: true })
  }
} as const

class Clerk extends DgenServer.Service<Clerk>()("Clerk", options) {}
class HostedClerk extends DgenServer.Service<HostedClerk>()("HostedClerk", { ...options, hosted: true }) {}

type State = typeof options.state.Type
const long = "x".repeat(250_000)

const handlers: any = {
  Write: ({ text }: any, state: State) =>
    DgenServer.noReply({ ...state, lines: { ...state.lines, [text]: 1 }, long: text === "long" ? long : "" }),
  Ask: ({ text }: any, state: State) => DgenServer.reply(text === "long" ? long : text, state),
  Later: (_: any, state: State, { from }: any) => DgenServer.noReply({ ...state, from: [from] }),
  Fail: () => Effect.die(new Error("handler failed")),
  Work: (_: any, state: State) => DgenServer.lock(state)
}
const init = Effect.succeed({ lines: {}, long: "", from: [] })
const behaviours = {
  started: Clerk.behaviour({ init, handlers }),
  hosted: HostedClerk.behaviour({ init, handlers })
}
const never = { Work: () => Effect.never }
const tuid = ["clerk", 7] as const

const kinds = {
  started: {
    run: Effect.asVoid(Clerk.start(behaviours.started, { ...fastRestart, shutdownGrace: 0, tuid, deadLetterThreshold: 1 })).pipe(
      Effect.provide(Clerk.layerLocked(never))
    ),
    client: Clerk.client({ tuid })
  },
  hosted: {
    run: Effect.asVoid(Layer.build(Layer.fresh(
      HostedClerk.layerHost(behaviours.hosted, { ...fastRestart, shutdownGrace: 0, lockTimeout: "1 hour", deadLetterThreshold: 1 })
        .pipe(Layer.provide(HostedClerk.layerLocked(never)))
    ))),
    client: HostedClerk.client({ tuid }) as unknown as typeof Clerk.client extends (...args: any) => infer R ? R : never
  }
}

const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (found) => Array.from(found))
const shown = ({ kind, scope, problem }: Admin.Finding) => `${scope} ${kind}: ${problem}`
const healthy = Effect.map(findings, (found) => assert.deepStrictEqual(found.map(shown), []))

/** Prefix of the library's rows in the current tenant. */
const library = Effect.map(CurrentTenant, ({ prefix }) => Tuple.pack([1], prefix))

/** Returns the rows under a tuple prefix, and asserts that there is at least one. */
const rowAt = (under: Uint8Array, ...elements: Tuple.Tuple) => {
  const prefix = Tuple.pack(elements, under)
  return Effect.map(rowsUnder(prefix), (rows) => {
    assert.isAbove(rows.length, 0, `no row at ${JSON.stringify(elements)}`)
    return rows
  })
}

/**
 * Runs `program`, takes a snapshot of the tenant before its scope closes, and restores the snapshot afterwards. The
 * tenant then still has its locks and leases, and no running process can repair the rows that a test corrupts.
 */
const frozen = <A, E, R>(program: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    const { prefix } = yield* CurrentTenant
    const rows = yield* Effect.scoped(Effect.andThen(program, rowsUnder(prefix)))
    yield* overwrite([
      { op: "clearRange", begin: prefix, end: Ranges.endOf(prefix) },
      ...rows.map((row): Backend.Mutation => ({ op: "set", ...row }))
    ])
    yield* healthy
  })

/** Applies the corrupting mutations, asserts that the check reports `expected`, and restores the rows. */
const damaged = (
  what: string,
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
    const found = (yield* findings).map(shown)
    yield* overwrite(mutations.map((mutation, at): Backend.Mutation => {
      const [row] = before[at]!
      const { key } = mutation as any
      return row === undefined ? { op: "clear", key } : { op: "set", ...row }
    }))
    assert.isTrue(found.some((one) => one.includes(expected)), `${what}: "${expected}" is not in ${found.join("; ")}`)
    yield* healthy
  }) as Effect.Effect<void, unknown, any>

const clear = (key: Uint8Array): Backend.Mutation => ({ op: "clear", key })
const set = (key: Uint8Array, value: Uint8Array): Backend.Mutation => ({ op: "set", key, value })
const junk = Uint8Array.from({ length: 40 }, (_, i) => 0xc1 ^ (i * 37) % 256)

storeSuite((store, backend) => {
  const test = makeTests(backend, "check")

  for (const [kind, { client, run }] of Object.entries(kinds)) {
    describe(`${store}: consistency check of a ${kind} server`, () => {
      test(
        "the consistency check finds each kind of corruption in a server, and nothing in a healthy server",
        Effect.gen(function*() {
          const under = yield* library
          const server = Tuple.pack(["s", nameOf(kind), tuid], under)
          yield* healthy
          yield* frozen(Effect.gen(function*() {
            yield* run
            const clerk = yield* client
            yield* clerk.cast("Write", { text: "a" }, { idempotencyKey: "cast" })
            yield* clerk.cast("Write", { text: "long" })
            yield* clerk.call("Ask", { text: "long" }, { idempotencyKey: "asked" })
            yield* Effect.forkChild(Effect.ignore(clerk.call("Later", { text: "" }, { idempotencyKey: "later" })))
            yield* until(clerk.state, (state) => state?.from.length === 1)
            yield* clerk.castLater("Write", { text: "t" }, { delay: "1 hour", id: "timer" })
            yield* clerk.cast("Fail", { text: long })
            yield* clerk.cast("Fail", { text: "short" })
            const row = Effect.map(Tenant.transact(Admin.servers.list()), ({ items }) => items[0])
            yield* until(row, (found) => found?.deadLetters === 2)
            yield* clerk.cast("Work", { text: long }, { idempotencyKey: "locked" })
            yield* until(row, (found) => found?.lock !== undefined)
            yield* clerk.castAll([["Write", { text: long }], ["Write", { text: "b" }]])
            yield* until(row, (found) => found?.queueLength === 3)
            yield* healthy
          }))
          const at = (...elements: Tuple.Tuple) => rowAt(server, ...elements)
          const first = (...elements: Tuple.Tuple) => Effect.map(at(...elements), (rows) => rows[0]!)
          const last = (...elements: Tuple.Tuple) => Effect.map(at(...elements), (rows) => rows.at(-1)!)
          const one = (expected: string, make: Effect.Effect<Backend.Mutation, unknown, any>) =>
            damaged(expected, expected, Effect.map(make, (mutation) => [mutation]))
          const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
            Effect.map(row, ({ key }) => clear(key))
          const spoilt = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
            Effect.map(row, ({ key }) => set(key, junk))
          const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, server), junk))
          const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
            ["server unknown: 1 rows have unknown keys", added("other")],
            ["server unreadable: the lock in the server's header cannot be decoded", spoiltHead(first("header"))],
            ["has state rows but no header", cleared(first("header"))],
            ["the state cannot be decoded: ", spoilt(last("state"))],
            ["the state cannot be decoded: ", cleared(first("state"))],
            ["chunks: message ", cleared(first("item"))],
            ["message key-", Effect.succeed(set(Tuple.pack(["item", "none"], server), junk))],
            ["unreadable: message ", spoilt(last("item"))],
            ["messages, but found 2", Effect.map(first("push"), ({ key }) => set(key, new Uint8Array(8)))],
            ["the counter \"push\" is not 8 bytes long", spoilt(first("push"))],
            ["2 dead letters, but found 1", cleared(last("dead"))],
            ["chunks: dead letter ", cleared(first("dead"))],
            ["unreadable: dead letter ", spoilt(last("dead"))],
            ["dead letters, but found 2", cleared(first("deadCount"))],
            ["the lock's message has missing chunks", cleared(first("lock"))],
            ["a message is stored for a lock that is not held", added("lock", new Uint8Array(20), 0)],
            ["waiting markers are malformed", added("wait", "none")],
            ["the idempotency record \"asked\" cannot be decoded", spoilt(first("idem", "asked"))],
            ["an expiry entry of idempotency key \"asked\" has no matching record", cleared(first("idem", "asked"))],
            ["idempotency key \"asked\" has no expiry entry", cleared(endOf(server, "asked"))],
            ["the reply for idempotency key \"asked\" has missing or extra chunks", cleared(first("idemChunk"))],
            ["a reply chunk of idempotency key \"none\"", added("idemChunk", "none", 0)],
            ["key \"later\" is open, but the index of open keys does not match", cleared(first("idemOpen", "later"))],
            ["an open-key entry of idempotency key \"none\"", added("idemOpen", "none")],
            ["idempotency keys, but found 4", cleared(first("idemCount"))],
            ["has no matching id record", cleared(first("timerId"))],
            ["timer \"timer\" has an id record but does not exist", cleared(first("timer"))],
            ["a timer cannot be decoded", spoilt(first("timer"))],
            ["timers, but found 1", cleared(first("timerCount"))],
            ["is missing from its definition's server list", Effect.succeed(clear(listKey(under, kind)))],
            ["which has no state", Effect.succeed(set(listKey(under, kind, ["gone"]), new Uint8Array(0)))],
            [
              "the manifest cannot be decoded",
              Effect.succeed(set(Tuple.pack(["d", nameOf(kind), "manifest"], under), junk))
            ],
            ["unknown key in the definition's indexes", Effect.succeed(set(Tuple.pack(["d", nameOf(kind), "other"], under), junk))],
            ["unknown key in the library's keyspace", Effect.succeed(set(Tuple.pack(["other"], under), junk))],
            ["unknown key among the server keys", Effect.succeed(set(Tuple.pack(["s", 7], under), junk))],
            [
              "process 0x0102 has rows but no heartbeat",
              Effect.succeed(set(Tuple.pack(["p", Uint8Array.of(1, 2), "commit", 0], under), junk))
            ]
          ]
          for (const [expected, make] of cases) yield* one(expected, make)
          yield* damaged(
            "a missing lock message",
            "the lock's message is missing and has been lost",
            Effect.map(at("lock"), (rows) => rows.map(({ key }) => clear(key)))
          )
          yield* one(
            "key \"lone\" is open, but its message is missing",
            Effect.succeed(set(Tuple.pack(["idem", "lone"], server), packValue([1, 0, new Uint8Array(32), "none"])))
          )
          if (kind === "hosted") {
            const work = yield* rowAt(under, "d", "HostedClerk", "ready")
            yield* one("has messages but no ready marker", Effect.succeed(clear(work[0]!.key)))
            yield* one(
              "the alarm index entry of [\"gone\"] does not match",
              Effect.succeed(set(Tuple.pack(["d", "HostedClerk", "alarm", 7, ["gone"]], under), new Uint8Array(0)))
            )
          }
        })
      )
    })
  }

  describe(`${store}: consistency check of jobs`, () => {
    const Letters = Jobs.make("letters", {
      data: Schema.String,
      maxAttempts: 1,
      maxRunningPerConcurrencyKey: 1
    })
    test(
      "the consistency check finds each kind of corruption in jobs, and nothing in healthy jobs",
      Effect.gen(function*() {
        const under = yield* library
        const type = Tuple.pack(["j", "letters"], under)
        const add = (id: string, data: string, more: Jobs.AddOptions = {}) =>
          Tenant.transact(Letters.add(id, data, { priority: 1, ...more }))
        yield* frozen(Effect.gen(function*() {
          const began = yield* Deferred.make<void>()
          yield* add("finished", "")
          yield* add("dead", "dead")
          yield* Layer.build(Letters.layerWorker(
            ({ data, id }) =>
              data === "dead"
                ? Effect.die(new Error("delivery failed"))
                : id === "running"
                ? Effect.andThen(Deferred.succeed(began, undefined), Effect.never)
                : Effect.void,
            { concurrency: 3, shutdownGrace: 0 }
          ))
          const counted = Effect.map(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]!.counts)
          yield* until(counted, ({ dead, finished }) => dead === 1 && finished === 1)
          yield* add("running", long, { concurrencyKey: "k", priority: 5 })
          yield* Deferred.await(began)
          yield* add("parked", "", { concurrencyKey: "k" })
          yield* add("later", long, { delay: "1 hour" })
          yield* add("child", "", { dependsOn: { job: Letters, id: "later" } })
          yield* until(counted, ({ running }) => running === 1)
          yield* Layer.build(Letters.layerCron("yearly", { cron: "0 0 1 1 *", data: () => "" }))
          yield* until(Tenant.transact(Admin.schedules.list("letters")), ({ items }) => items.length === 1)
          // A job is parked only after a worker has tried to claim it.
          yield* until(parkedOf(type), (row) => row !== undefined)
        }))
        const first = (...elements: Tuple.Tuple) => Effect.map(rowAt(type, ...elements), (rows) => rows[0]!)
        const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) => Effect.map(row, ({ key }) => clear(key))
        const spoilt = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
          Effect.map(row, ({ key }) => set(key, junk))
        const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, type), new Uint8Array(0)))
        const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
          ["unreadable: job \"finished\"", spoilt(first("job", "finished"))],
          ["an index entry of job \"finished\" is outdated", cleared(first("job", "finished"))],
          ["job \"running\" has a lease, but is not running", cleared(first("job", "running"))],
          ["has missing data chunks", cleared(first("chunk", "later"))],
          ["a data chunk belongs to job \"dead\", which does not exist or is not chunked", added("chunk", "dead", 0)],
          ["job \"dead\" is dead, but has no index entry", cleared(first("ended", "dead"))],
          ["finished jobs, but found 2", added("ended", "finished", 7, "none")],
          ["job \"later\" is pending, but has no index entry", cleared(first("pending"))],
          ["job \"parked\" is pending, but has no index entry", cleared(Effect.map(parkedOf(type), (row) => row!))],
          ["is running without a heartbeat", cleared(first("lease"))],
          ["is running without a heartbeat", cleared(first("heartbeat"))],
          ["does not match the job's lease", Effect.succeed(set(activity(type), Tuple.pack(["none"])))],
          ["a \"dependents-id\" row belongs to job \"none\", which does not exist", added("dependents-id", "none")],
          ["the dependent job \"child\" of type \"letters\" does not exist", cleared(first("job", "child"))],
          ["a \"parent\" row belongs to job \"child\", which does not exist", cleared(first("job", "child"))],
          ["schedule \"yearly\" cannot be decoded", spoilt(first("cron", "yearly"))],
          [
            "concurrency key \"k\" has 1 running jobs",
            cleared(first("concurrency", "k")).pipe(Effect.as(set(Tuple.pack(["concurrency", "k"], type), long8(3))))
          ],
          ["a concurrency key has 1 running jobs, but no counter", cleared(first("concurrency", "k"))],
          ["pending jobs, but found", Effect.map(first("count"), ({ key }) => set(key, long8(77)))],
          ["unknown key among the job keys", added("other")]
        ]
        for (const [expected, make] of cases) {
          yield* damaged(expected, expected, Effect.map(make, (mutation) => [mutation]))
        }
      })
    )
  })
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "check-durable")
  const Desk = DgenServer.Service<any>()("Desk", {
    state: Schema.Int,
    messages: { Ask: DgenServer.call({ payload: { texts: Schema.Array(Schema.String) } }) },
    actions: { Send: DgenServer.durable({ payload }) }
  }) as any
  const behaviour = Desk.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Ask: ({ texts }: { readonly texts: ReadonlyArray<string> }, state: number) =>
        DgenServer.reply(undefined, state, texts.map((text) => Desk.action("Send", { text })))
    }
  })

  describe(`${store}: consistency check of durable actions`, () => {
    test(
      "the consistency check finds each kind of corruption in an outbox, and nothing in a healthy outbox",
      Effect.gen(function*() {
        const under = yield* library
        const own = Tuple.pack(["a", "Desk"], under)
        yield* frozen(Effect.gen(function*() {
          const began = yield* Deferred.make<void>()
          const Actions = Desk.layerActions({
            Send: () => Effect.andThen(Deferred.succeed(began, undefined), Effect.never)
          })
          const desk = yield* Effect.provide(Desk.start(behaviour, { ...fastRestart, shutdownGrace: 0, tuid }), Actions) as any
          yield* desk.call("Ask", { texts: ["first", long, "last"] })
          yield* Deferred.await(began)
          yield* healthy
        }) as Effect.Effect<void, unknown, any>)
        const first = (...elements: Tuple.Tuple) => Effect.map(rowAt(own, ...elements), (rows) => rows[0]!)
        const last = (...elements: Tuple.Tuple) => Effect.map(rowAt(own, ...elements), (rows) => rows.at(-1)!)
        const job = Effect.map(rowAt(under, "j", ["effect-dgen/durable", "Desk", "Send"], "job"), ([row]) => row!)
        const cleared = (row: Effect.Effect<Backend.KeyValue, unknown, any>) => Effect.map(row, ({ key }) => clear(key))
        const spoilt = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
          Effect.map(row, ({ key }) => set(key, junk))
        const added = (...elements: Tuple.Tuple) => Effect.succeed(set(Tuple.pack(elements, own), new Uint8Array(0)))
        const front = "server missing: durable action \"Send\""
        const cases: ReadonlyArray<readonly [string, Effect.Effect<Backend.Mutation, unknown, any>]> = [
          [`${front} has no job`, cleared(job)],
          [`${front} is the head of an outbox without a next sequence number`, cleared(first("next"))],
          [`${front} is missing from the definition's stored tags`, cleared(first("tag"))],
          ["server unreadable: the outbox head cannot be decoded", spoilt(first("head"))],
          ["server unreadable: the outbox's next sequence number", spoilt(first("next"))],
          ["durable action 0 waits in an outbox without a head", cleared(first("head"))],
          ["the outbox has a next sequence number but no head", cleared(first("head"))],
          ["is a durable action of [\"clerk\",7], but not the outbox head", cleared(first("head"))],
          ["server counter: durable action 1 is not below the next sequence number, 1", setTo(first("next"), packValue(1))],
          ["server unreadable: durable action 1", spoilt(last("row"))],
          ["server chunks: durable action 0 is missing its first chunk", cleared(first("row"))],
          [
            "server chunks: durable action 0 has 2 of 3 chunks",
            cleared(Effect.map(rowAt(own, "row"), ([, row]) => row!))
          ],
          ["shows 2 waiting durable actions, but found 1", cleared(last("row"))],
          ["shows 7 waiting durable actions, but found 2", setTo(first("rows"), long8(7))],
          ["unknown: unknown key among the outbox keys", added("other", 1)],
          ["unknown: unknown key among the outbox keys", added("row", tuid as any, 0)]
        ]
        for (const [expected, make] of cases) {
          yield* damaged(expected, expected, Effect.map(make, (mutation) => [mutation]))
        }
        yield* damaged(
          "an outbox head of another server that refers to the same job",
          "durable action \"Send\" does not belong to this server",
          Effect.map(first("head"), ({ value }) => [set(Tuple.pack(["head", ["clerk", 8]], own), value)])
        )
      })
    )
  })
})

const setTo = (row: Effect.Effect<Backend.KeyValue, unknown, any>, value: Uint8Array) =>
  Effect.map(row, ({ key }) => set(key, value))

const nameOf = (kind: string) => kind === "hosted" ? "HostedClerk" : "Clerk"

const listKey = (under: Uint8Array, kind: string, of: Tuple.Tuple = tuid) =>
  Tuple.pack(["d", nameOf(kind), "list", of], under)

const endOf = (server: Uint8Array, key: string) => {
  const prefix = Tuple.pack(["idemExpiry"], server)
  return Effect.map(
    rowsUnder(prefix),
    (rows) => rows.find((row) => Tuple.unpack(row.key, prefix.length)[1] === key)!
  )
}

const parkedOf = (type: Uint8Array) =>
  Effect.map(
    rowsUnder(type),
    (rows) => rows.find((row) => Buffer.from(row.key).includes("pending-parked"))
  )

/** Returns a mutation that makes the lock in a header undecodable. */
const spoiltHead = (row: Effect.Effect<Backend.KeyValue, unknown, any>) =>
  Effect.map(row, ({ key, value }): Backend.Mutation => {
    const spoilt = value.slice()
    // Corrupts the message kind that is stored in the lock.
    const at = Buffer.from(spoilt).indexOf("cast")
    spoilt[at] = 0x78
    return set(key, spoilt)
  })

const long8 = (count: number) => {
  const bytes = new Uint8Array(8)
  new DataView(bytes.buffer).setBigInt64(0, BigInt(count), true)
  return bytes
}

const activity = (type: Uint8Array) =>
  new Uint8Array(Buffer.concat([Tuple.pack(["heartbeat"], type), Buffer.alloc(12, 7)]))
