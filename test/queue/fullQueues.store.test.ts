/** Tests full queues: which messages are rejected, which are exempt, and which wait for capacity. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Schema } from "effect"
import { Tenant } from "effect-dgen"
import * as DgenServer from "../server/hostable.ts"
import {
  captureLogs,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  scan,
  serverKeys,
  until
} from "../server/support.ts"
import { storeSuite } from "../support/storeSuite.ts"

const messages = {
  Keep: DgenServer.cast({ payload: { item: Schema.String } }),
  Ask: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
  Twice: DgenServer.cast({ payload: { item: Schema.String } }),
  Work: DgenServer.call({ payload: { item: Schema.String }, success: Schema.String, locks: true })
}
const state = Schema.Array(Schema.String)

class Small extends DgenServer.Service<Small>()("Small", { state, messages, maxQueueLength: 2 }) {}
class SmallHosted
  extends DgenServer.Service<SmallHosted>()("SmallHosted", { state, messages, maxQueueLength: 2, hosted: true })
{}
class Wide extends DgenServer.Service<Wide>()("Wide", { state, messages: { Keep: messages.Keep } }) {}

type SelfSender = { readonly castSelfTx: typeof Small.castSelfTx }
const handlers = (self: SelfSender) => ({
  Keep: ({ item }: { readonly item: string }, items: ReadonlyArray<string>) => DgenServer.noReply([...items, item]),
  Ask: ({ item }: { readonly item: string }, items: ReadonlyArray<string>) =>
    DgenServer.reply(items.length + 1, [...items, item]),
  Twice: ({ item }: { readonly item: string }, items: ReadonlyArray<string>) =>
    Effect.as(
      Effect.forEach([1, 2, 3, 4], (i) => self.castSelfTx("Keep", { item: `${item} ${i}` })),
      DgenServer.noReply(items)
    ),
  Work: (_: unknown, items: ReadonlyArray<string>) => DgenServer.lock(items)
})
const small = Small.behaviour({ init: Effect.succeed([]), handlers: handlers(Small) })
const noLocks = { Work: () => Effect.succeed(DgenServer.noReply([])) }

/** A server whose handlers cast to `Small` and surface `QueueFull` in different ways. */
class Sender extends DgenServer.Service<Sender>()("Sender", {
  state,
  messages: {
    Note: DgenServer.cast({ payload: { item: Schema.String } }),
    Send: DgenServer.cast({ payload: { item: Schema.String, how: Schema.String } }),
    SendCall: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }),
    Declared: DgenServer.call({ error: DgenServer.QueueFull }),
    Locked: DgenServer.call({ success: Schema.String, locks: true })
  }
}) {}

const tuid = ["small"]
const send = (item: string) => Small.castTx("Keep", { item }, { tuid })

const sender = (runs: Array<number>) =>
  Sender.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Note: ({ item }, items) => DgenServer.noReply([...items, item]),
      Send: ({ how, item }, items, { attempt }) => {
        runs.push(attempt)
        const sent = Effect.as(send(item), DgenServer.noReply([...items, item]))
        return Effect.catch(sent, (error) =>
          how === "die"
            ? Effect.die(error)
            : how === "throw"
            ? Effect.die(new Error("could not send", { cause: new Error("no", { cause: error }) }))
            : how === "fail"
            ? Effect.fail(error)
            : Effect.die(new AggregateError([new Error("other"), error], "several")))
      },
      SendCall: ({ item }, items) => Effect.as(send(item), DgenServer.reply(items.length + 1, [...items, item])),
      Declared: (_, items) => Effect.as(send("declared"), DgenServer.reply(undefined, items)),
      Locked: (_, items) => DgenServer.lock(items)
    }
  })

const noLock = Sender.layerLocked({ Locked: () => Effect.succeed(DgenServer.reply("none", [])) })

const startSmall = (consume: boolean) =>
  Small.start(small, { ...fastRestart, tuid, consume }).pipe(Effect.provide(Small.layerLocked(noLocks as any)))

storeSuite((name, backend) => {
  const test = makeTests(backend, "full queues")
  const kinds = {
    started: {
      client: Small.client({ tuid }),
      castTx: (item: string) => Small.castTx("Keep", { item }, { tuid }),
      castAllTx: (...items: ReadonlyArray<string>) =>
        Small.castAllTx(items.map((item) => ["Keep", { item }] as const), { tuid })
    },
    hosted: {
      client: SmallHosted.client({ tuid }),
      castTx: (item: string) => SmallHosted.castTx("Keep", { item }, { tuid }),
      castAllTx: (...items: ReadonlyArray<string>) =>
        SmallHosted.castAllTx(items.map((item) => ["Keep", { item }] as const), { tuid })
    }
  }
  for (const [kind, { castAllTx, castTx, client }] of Object.entries(kinds)) {
    describe(`${name}: the full queue of a ${kind} server`, () => {
      test(
        "casts and calls to a full queue fail with QueueFull and write nothing",
        Effect.gen(function*() {
          const commits: Array<number> = []
          const tenant = yield* interceptedTenant({
            before: ({ mutations }) => Effect.sync(() => void commits.push(mutations.length))
          })
          const cart = yield* inTenant(tenant)(client)
          yield* cart.cast("Keep", { item: "a" })
          yield* cart.cast("Keep", { item: "b" })
          const before = yield* scan(tuid)
          commits.length = 0
          const errors = yield* Effect.all([
            Effect.flip(cart.cast("Keep", { item: "c" })),
            Effect.flip(cart.castAll([["Keep", { item: "c" }], ["Keep", { item: "d" }]])),
            Effect.flip(cart.call("Ask", { item: "c" })),
            Effect.flip(inTenant(tenant)(Tenant.transact(castTx("c")))),
            Effect.flip(inTenant(tenant)(Tenant.transact(castAllTx("c", "d"))))
          ])
          for (const error of errors) {
            assert.deepInclude(error, { _tag: "QueueFull", tuid: `["small"]`, length: 2, limit: 2 })
          }
          assert.deepStrictEqual(commits, [])
          assert.deepStrictEqual(yield* scan(tuid), before)
          assert.strictEqual(yield* cart.queueLength, 2)
        })
      )
      test(
        "a queue accepts messages up to exactly its limit, and rejects a larger castAll as a whole",
        Effect.gen(function*() {
          const cart = yield* client
          const three = yield* Effect.flip(cart.castAll(["a", "b", "c"].map((item) => ["Keep", { item }] as const)))
          assert.deepInclude(three, { _tag: "QueueFull", length: 0, limit: 2 })
          yield* cart.castAll([])
          yield* Tenant.transact(castTx("a"))
          // Messages that the transaction has already enqueued count towards the limit.
          const both = yield* Effect.flip(Tenant.transact(Effect.andThen(castTx("b"), castTx("c"))))
          assert.deepInclude(both, { _tag: "QueueFull", length: 2 })
          assert.strictEqual(yield* cart.queueLength, 1)
          yield* Tenant.transact(Effect.andThen(castTx("b"), Effect.ignore(castTx("c"))))
          assert.strictEqual(yield* cart.queueLength, 2)
          yield* cart.castAll([])
        })
      )
      test(
        "when casts are batched into one commit, only the casts that exceed the limit are rejected",
        Effect.gen(function*() {
          const cart = yield* client
          const other = yield* Wide.client({ tuid: ["wide"] })
          const sends = Array.from(
            { length: 20 },
            (_, i) => i % 2 === 0 ? cart.cast("Keep", { item: `${i}` }) : other.cast("Keep", { item: `${i}` })
          )
          const exits = yield* Effect.all(sends.map((send) => Effect.result(send)), { concurrency: "unbounded" })
          const errors = exits.flatMap((exit, i) => exit._tag === "Failure" ? [[i % 2, exit.failure._tag]] : [])
          assert.deepStrictEqual(errors, Array.from({ length: 8 }, () => [0, "QueueFull"]))
          assert.strictEqual(yield* cart.queueLength, 2)
          assert.strictEqual(yield* other.queueLength, 10)
        })
      )
    })
  }

  describe(`${name}: backpressure`, () => {
    test(
      "a full queue accepts a handler's casts to its own server, and timer messages",
      Effect.gen(function*() {
        const cart = yield* Small.client({ tuid })
        yield* cart.castAll([["Twice", { item: "a" }], ["Twice", { item: "b" }]])
        for (const id of ["1", "2", "3"]) yield* cart.castLater("Keep", { item: `timer ${id}` }, { delay: 0, id })
        yield* startSmall(true)
        const items = yield* until(cart.state, (state) => state?.length === 11)
        assert.strictEqual(items!.filter((item) => item.startsWith("timer")).length, 3)
      })
    )
    test(
      "a cast does not read the queue length when there is no limit",
      Effect.gen(function*() {
        const read: Array<string> = []
        const { pop, push } = yield* serverKeys(["wide"], "Wide")
        const counters = new Set([pop, push].map((key) => Buffer.from(key).toString("hex")))
        const tenant = yield* interceptedTenant({ gets: (key) => read.push(Buffer.from(key).toString("hex")) })
        const wide = yield* inTenant(tenant)(Wide.client({ tuid: ["wide"] }))
        yield* wide.cast("Keep", { item: "a" })
        yield* inTenant(tenant)(Tenant.transact(Wide.castTx("Keep", { item: "b" }, { tuid: ["wide"] })))
        assert.deepStrictEqual(read.filter((key) => counters.has(key)), [])
        yield* inTenant(tenant)(Tenant.transact(send("c")))
        assert.isAbove(read.length, 0)
      })
    )
    for (const consumeK of [1, 10]) {
      test(
        `a handler that casts to a full queue waits without a failed attempt, and earlier messages commit (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const logs = captureLogs()
          const runs: Array<number> = []
          const waiting = yield* Small.client({ tuid })
          yield* waiting.castAll([["Keep", { item: "x" }], ["Keep", { item: "y" }]])
          const client = yield* Sender.client({ tuid: ["sender"] })
          yield* client.cast("Note", { item: "before" })
          for (const how of ["die", "throw", "fail", "several"]) yield* client.cast("Send", { item: how, how })
          yield* client.cast("Note", { item: "after" })
          yield* Sender.start(sender(runs), {
            restart: fastRestart.restart,
            tuid: ["sender"],
            consumeK,
            deadLetterThreshold: 1
          }).pipe(Effect.provide(noLock), Effect.provide(logs.layer))
          yield* until(client.state, (state) => state?.length === 1)
          yield* until(Effect.sync(() => runs.length), (count) => count >= 5)
          assert.deepStrictEqual(yield* client.state, ["before"])
          assert.strictEqual(yield* client.queueLength, 5)
          yield* startSmall(true)
          yield* until(client.queueLength, (length) => length === 0)
          assert.deepStrictEqual(yield* client.state, ["before", "die", "throw", "fail", "several", "after"])
          assert.deepStrictEqual([...new Set(runs)], [1])
          const items = yield* until(waiting.state, (state) => state?.length === 6)
          assert.deepStrictEqual(items, ["x", "y", "die", "throw", "fail", "several"])
          assert.strictEqual(logs.count("crashed"), 0)
          assert.isAbove(logs.count("is blocked by a full queue"), 0)
        })
      )
    }
    test(
      "an inline call whose handler casts to a full queue is queued, and gets its reply once there is capacity",
      Effect.gen(function*() {
        const waiting = yield* Small.client({ tuid })
        yield* waiting.castAll([["Keep", { item: "x" }], ["Keep", { item: "y" }]])
        const server = yield* Sender.start(sender([]), { ...fastRestart, tuid: ["sender"], deadLetterThreshold: 1 })
          .pipe(
            Effect.provide(noLock)
          )
        assert.strictEqual((yield* Effect.flip(server.call("Declared")))._tag, "QueueFull")
        const call = yield* Effect.forkChild(server.call("SendCall", { item: "a" }))
        yield* until(server.queueLength, (length) => length === 1)
        yield* startSmall(true)
        assert.strictEqual(yield* Fiber.join(call), 1)
      })
    )
    test(
      "a message whose locked handler casts to a full queue is requeued without a failed attempt",
      Effect.gen(function*() {
        const attempts: Array<number> = []
        const waiting = yield* Small.client({ tuid })
        yield* waiting.castAll([["Keep", { item: "x" }], ["Keep", { item: "y" }]])
        const locked = Sender.layerLocked({
          Locked: Effect.fnUntraced(function*(_, items, { attempt }) {
            attempts.push(attempt)
            yield* Effect.orDie(waiting.cast("Keep", { item: "from the lock" }))
            return DgenServer.reply("sent", [...items, "locked"])
          })
        })
        const server = yield* Sender.start(sender([]), { ...fastRestart, tuid: ["sender"] }).pipe(
          Effect.provide(locked)
        )
        const call = yield* Effect.forkChild(server.call("Locked"))
        yield* until(Effect.sync(() => attempts.length), (count) => count >= 3)
        yield* startSmall(true)
        assert.strictEqual(yield* Fiber.join(call), "sent")
        assert.deepStrictEqual([...new Set(attempts)], [1])
        yield* until(waiting.state, (state) => state?.length === 3)
      })
    )
    test(
      "an inline call that conflicts is enqueued even if the queue is full",
      Effect.gen(function*() {
        const gate = yield* Latch.make(false)
        const reached = yield* Latch.make(false)
        const { header } = yield* serverKeys(tuid, "Small")
        let isBlocking = true
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            isBlocking && mutations.some((mutation) => "key" in mutation && Buffer.compare(mutation.key, header) === 0)
              ? Effect.andThen(reached.open, gate.await)
              : Effect.void
        })
        isBlocking = false
        const server = yield* inTenant(tenant)(startSmall(true))
        const other = yield* otherTenantLayer
        const remoteSmall = yield* inTenant(other)(startSmall(false))
        isBlocking = true
        const call = yield* Effect.forkChild(server.call("Ask", { item: "late" }))
        yield* reached.await
        isBlocking = false
        // The inline commit will conflict with this one, and the queue will be full by then.
        yield* remoteSmall.priorityCast("Keep", { item: "first" })
        const client = yield* inTenant(other)(Small.client({ tuid }))
        yield* client.castAll([["Keep", { item: "x" }], ["Keep", { item: "y" }]]).pipe(Effect.ignore)
        yield* gate.open
        assert.isAbove(yield* Fiber.join(call), 1)
        assert.isAbove((yield* rowsUnder(header)).length, 0)
      })
    )
    test(
      "maxQueueLength must be a positive integer",
      Effect.sync(() => {
        for (const maxQueueLength of [0, -1, 1.5, NaN, Infinity, "1" as any]) {
          assert.throws(
            () => DgenServer.Service<any>()("Wrong", { state, messages: {}, maxQueueLength }),
            /maxQueueLength must be a positive integer/
          )
        }
      })
    )
  })
})
