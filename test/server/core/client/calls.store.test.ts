/** Tests calls, casts and replies: transaction boundaries, cleanup and deferred replies. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Schema } from "effect"
import { Admin, Tenant, Transaction } from "effect-dgen"
import { failWithDefect } from "../../../support/defects.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { outlastingStore } from "../../../support/suiteTime.ts"
import * as DgenServer from "../../hostable.ts"
import {
  conflict,
  defectOf,
  failureOf,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  scan,
  serverKeys,
  touches,
  until,
  waitingCalls
} from "../../support.ts"

class Refused extends Schema.TaggedError<Refused>()("Refused", { reason: Schema.String }) {}

/** A server that defers replies. `Enter` stores its caller in the state, and `Leave` replies to all stored callers. */
class Gate extends DgenServer.Service<Gate>()("Gate", {
  state: Schema.Struct({ log: Schema.Array(Schema.String), waiting: Schema.Array(DgenServer.From) }),
  messages: {
    Enter: DgenServer.call({ success: Schema.String, error: Refused }),
    Count: DgenServer.call({ success: Schema.Int }),
    Leave: DgenServer.cast({ payload: { as: Schema.String } }),
    Refuse: DgenServer.cast({ payload: { reason: Schema.String } }),
    Wrong: DgenServer.call({ payload: { value: Schema.Unknown }, success: Schema.String }),
    Echo: DgenServer.call({ payload: { bytes: Schema.Int }, success: Schema.String }),
    Note: DgenServer.cast({ payload: { item: Schema.String } }),
    Log: DgenServer.call({ success: Schema.Array(Schema.String) }),
    Self: DgenServer.call({ success: Schema.String }),
    /** Replies to its own call, and then ends as the payload says. */
    SelfThen: DgenServer.call({
      payload: Schema.Literals(["reply", "fail", "stop"]),
      success: Schema.String,
      error: Refused
    })
  }
}) {}

/** A second server. It forwards casts to `Gate`, and `Gate` must not reply to its calls. */
class Board extends DgenServer.Service<Board>()("Board", {
  state: Schema.Struct({ log: Schema.Array(Schema.String), waiting: Schema.Array(DgenServer.From) }),
  messages: {
    Wait: DgenServer.call({ success: Schema.String }),
    Forward: DgenServer.call({ payload: { item: Schema.String, end: Schema.String }, error: Refused }),
    Note: DgenServer.cast({ payload: { item: Schema.String } }),
    Log: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

const gate = Gate.behaviour({
  init: Effect.succeed({ log: [], waiting: [] }),
  handlers: {
    Enter: (_, state, { from }) => DgenServer.noReply({ ...state, waiting: [...state.waiting, from!] }),
    Count: (_, state, { from }) => DgenServer.noReply({ ...state, waiting: [...state.waiting, from!] }),
    Leave: Effect.fnUntraced(function*({ as }, state) {
      for (const from of state.waiting) yield* Gate.replyTo(from, Exit.succeed(as))
      return DgenServer.noReply({ ...state, waiting: [] })
    }),
    Refuse: Effect.fnUntraced(function*({ reason }, state) {
      for (const from of state.waiting) yield* Gate.replyTo(from, Exit.fail(new Refused({ reason })))
      return DgenServer.noReply({ ...state, waiting: [] })
    }),
    Wrong: (_, state) => DgenServer.noReply(state),
    Echo: ({ bytes }, state) => DgenServer.reply("é".repeat(bytes / 2), state),
    Note: ({ item }, state) => DgenServer.noReply({ ...state, log: [...state.log, item] }),
    Log: (_, state) => DgenServer.reply(state.log, state),
    Self: Effect.fnUntraced(function*(_, state, { from }) {
      yield* Gate.replyTo(from!, Exit.succeed("from myself"))
      return DgenServer.noReply(state)
    }),
    SelfThen: Effect.fnUntraced(function*(end, state, { from }) {
      yield* Gate.replyTo(from!, Exit.succeed("from myself"))
      if (end === "fail") return yield* new Refused({ reason: "undone" })
      return end === "stop" ? DgenServer.stop("done", state) : DgenServer.reply("second", state)
    })
  }
})

const board = Board.behaviour({
  init: Effect.succeed({ log: [], waiting: [] }),
  handlers: {
    Wait: (_, state, { from }) => DgenServer.noReply({ ...state, waiting: [...state.waiting, from!] }),
    Forward: Effect.fnUntraced(function*({ item, end }, state, { attempt }) {
      yield* Gate.castTx("Note", { item })
      yield* Board.castAllTx([["Note", { item: `1 ${item}` }], ["Note", { item: `2 ${item}` }]])
      if (end === "crash" && attempt === 1) throw new Error("crash")
      return DgenServer.reply(undefined, { ...state, log: [...state.log, `forwarded ${item}`] })
    }),
    Note: ({ item }, state) => DgenServer.noReply({ ...state, log: [...state.log, item] }),
    Log: (_, state) => DgenServer.reply(state.log, state)
  }
})

const startGate = (options: DgenServer.Options = {}) => Gate.start(gate, { ...fastRestart, tuid: ["Gate"], ...options })
const startBoard = (options: DgenServer.Options = {}) =>
  Board.start(board, { ...fastRestart, tuid: ["Board"], ...options })

/**
 * Creates a tenant layer that counts the commits that write to `Gate`, that dequeue its messages and that enqueue them.
 */
const countCommits = Effect.gen(function*() {
  const { items, prefix } = yield* serverKeys(["Gate"])
  const touchesGate = touches(prefix)
  const touchesQueue = touches(items)
  const counts = { takes: 0, pushes: 0, commits: 0 }
  const tenant = yield* interceptedTenant({
    after: ({ mutations }) =>
      Effect.sync(() => {
        if (mutations.some(touchesGate)) counts.commits++
        if (mutations.some((mutation) => mutation.op === "clear" && touchesQueue(mutation))) counts.takes++
        if (mutations.some((mutation) => mutation.op === "versionstampedKey" && touchesQueue(mutation))) counts.pushes++
      })
  })
  return { counts, tenant }
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "calls")

  describe(`${name}: calls`, () => {
    for (const [consumeK, commits] of [[1, 20], [5, 4], [10, 2], [100, 1]] as const) {
      live(
        `a batch of up to ${consumeK} messages is one commit`,
        Effect.gen(function*() {
          const sender = yield* startGate({ consume: false })
          yield* sender.castAll(Array.from({ length: 20 }, (_, i) => ["Note", { item: `${i}` }] as const))
          const { counts, tenant } = yield* countCommits
          const server = yield* inTenant(tenant)(startGate({ consumeK }))
          yield* until(server.queueLength, (length) => length === 0)
          yield* server.stop()
          assert.strictEqual(counts.takes, commits)
          assert.deepStrictEqual((yield* sender.state)!.log, Array.from({ length: 20 }, (_, i) => `${i}`))
        })
      )
    }
    live(
      "a call runs inline in one commit with consumeK 1 and an empty queue, and is queued otherwise",
      Effect.gen(function*() {
        const { counts, tenant } = yield* countCommits
        const one = yield* inTenant(tenant)(startGate())
        const started = counts.commits
        yield* one.call("Echo", { bytes: 2 })
        assert.deepStrictEqual(counts, { takes: 0, pushes: 0, commits: started })
        yield* one.cast("Note", { item: "a" })
        yield* until(one.queueLength, (length) => length === 0)
        counts.pushes = 0
        yield* one.call("Enter", undefined, { timeout: "20 millis" }).pipe(Effect.flip)
        assert.strictEqual(counts.pushes, 0)
        for (const options of [{ consumeK: 2 }, { consume: false }]) {
          counts.pushes = 0
          const other = yield* inTenant(tenant)(startGate(options))
          assert.strictEqual(yield* other.call("Echo", { bytes: 2 }), "é")
          assert.strictEqual(counts.pushes, 1)
        }
      })
    )
    live(
      "a call without a payload accepts its options in place of the payload",
      Effect.gen(function*() {
        const server = yield* startGate({ consume: false })
        const client = yield* Gate.client()
        for (const call of [server.call, client.call]) {
          const error = yield* Effect.flip(call("Enter", { timeout: "20 millis" }))
          assert.deepInclude(error, { _tag: "CallTimeout", timeoutMillis: 20 })
          const invalid = yield* Effect.flip(call("Enter", { timeout: -1 }))
          assert.strictEqual(invalid._tag, "InvalidOption")
          // An object that is not an options object is treated as a payload, which `Enter` does not accept.
          const payload = yield* Effect.flip(call("Enter", { bytes: 2 } as {}))
          assert.strictEqual(payload._tag, "InvalidPayload")
        }
      })
    )
    live(
      "an inline call that conflicts is queued, and handled once",
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["Gate"])
        const conflicts = { left: 0 }
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.suspend(() =>
              conflicts.left > 0 && mutations.some(touches(header)) && conflicts.left-- > 0
                ? Effect.fail(conflict)
                : Effect.void
            )
        })
        const server = yield* inTenant(tenant)(startGate())
        conflicts.left = 1
        const call = yield* Effect.forkChild(server.call("Enter"))
        yield* until(server.state, (state) => state!.waiting.length === 1)
        assert.strictEqual(conflicts.left, 0)
        yield* server.cast("Leave", { as: "left" })
        assert.strictEqual(yield* Fiber.join(call), "left")
        assert.strictEqual((yield* server.state)!.waiting.length, 0)
      })
    )
    for (const bytes of [200_000, 2_000_000]) {
      live(
        `a reply of ${bytes} bytes arrives intact for inline, queued and remote calls`,
        Effect.gen(function*() {
          const server = yield* startGate()
          const text = "é".repeat(bytes / 2)
          const queued = yield* startGate({ consume: false })
          const other = yield* otherTenantLayer
          const client = yield* inTenant(other)(Gate.client())
          assert.isTrue((yield* server.call("Echo", { bytes })) === text)
          assert.isTrue((yield* queued.call("Echo", { bytes })) === text)
          const several = yield* Effect.forEach(
            [1, 2, 3],
            () => client.call("Echo", { bytes }, { timeout: "1 minute" }),
            {
              concurrency: "unbounded"
            }
          )
          assert.isTrue(several.every((reply) => reply === text))
          assert.isTrue((yield* server.priorityCall("Echo", { bytes })) === text)
        })
      )
    }
    live(
      "an oversized reply fails the call and does not block the queue",
      Effect.gen(function*() {
        const server = yield* startGate()
        const client = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(Gate.client()))
        for (const caller of [server, client]) {
          const error = yield* Effect.flip(caller.call("Echo", { bytes: 12_000_000 }))
          assert.strictEqual(error._tag, "DeadLettered")
          assert.include(error.message, "Echo")
        }
        assert.strictEqual(yield* server.call("Echo", { bytes: 2 }), "é")
      })
    )
    live(
      "a call that times out or is interrupted leaves no waiting marker",
      Effect.gen(function*() {
        const queued = yield* startGate({ consume: false })
        const client = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(Gate.client()))
        const timeout = { timeout: outlastingStore(500) }
        for (const caller of [queued, client]) {
          const error = yield* Effect.flip(caller.call("Enter", undefined, timeout))
          assert.strictEqual(error._tag, "CallTimeout")
          assert.deepStrictEqual(yield* waitingCalls(["Gate"]), [])
          const fiber = yield* Effect.forkChild(caller.call("Enter"))
          yield* until(waitingCalls(["Gate"]), (rows) => rows.length === 1)
          yield* Fiber.interrupt(fiber)
          assert.deepStrictEqual(yield* waitingCalls(["Gate"]), [])
        }
        // The messages stay queued and are handled later.
        assert.strictEqual(yield* queued.queueLength, 4)
        const server = yield* startGate()
        yield* until(server.queueLength, (length) => length === 0)
        assert.strictEqual((yield* server.state)!.waiting.length, 4)
        assert.strictEqual((yield* Effect.flip(server.call("Enter", undefined, timeout)))._tag, "CallTimeout")
        assert.strictEqual((yield* Effect.flip(server.priorityCall("Enter", undefined, timeout)))._tag, "CallTimeout")
        assert.deepStrictEqual(yield* waitingCalls(["Gate"]), [])
        // No caller is waiting for these replies any more.
        yield* server.cast("Leave", { as: "late" })
        assert.deepStrictEqual(yield* server.call("Log"), [])
      })
    )
    for (const operation of ["call", "priorityCall"] as const) {
      live(
        `a ${operation} that is interrupted while it is being handled leaves no waiting marker`,
        Effect.gen(function*() {
          const begun = yield* Deferred.make<void>()
          const go = yield* Deferred.make<void>()
          const { header, prefix } = yield* serverKeys(["Gate"])
          const tenant = yield* interceptedTenant({
            before: ({ mutations }) =>
              mutations.some(touches(header)) && !mutations.some((m) => m.op === "add" && touches(prefix)(m))
                ? Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
                : Effect.void
          })
          const server = yield* inTenant(tenant)(startGate())
          const call = yield* Effect.forkChild(server[operation]("Enter"))
          yield* Deferred.await(begun)
          yield* Fiber.interrupt(call)
          yield* Deferred.succeed(go, undefined)
          yield* until(server.state, (state) => state!.waiting.length === 1)
          yield* server.stop()
          yield* until(waitingCalls(["Gate"]), (rows) => rows.length === 0)
        })
      )
    }

    describe("deferred replies", () => {
      for (const [mode, options] of Object.entries({ inline: {}, queued: { consumeK: 3 } })) {
        live(
          `a deferred reply delivers a value or the declared error (${mode})`,
          Effect.gen(function*() {
            const server = yield* startGate(options)
            const first = yield* Effect.forkChild(server.call("Enter"))
            yield* until(server.state, (state) => state!.waiting.length === 1)
            const urgent = yield* Effect.forkChild(server.priorityCall("Enter"))
            yield* until(server.state, (state) => state!.waiting.length === 2)
            yield* server.cast("Leave", { as: "entered" })
            assert.strictEqual(yield* Fiber.join(first), "entered")
            assert.strictEqual(yield* Fiber.join(urgent), "entered")
            const second = yield* Effect.forkChild(server.call("Enter"))
            yield* until(server.state, (state) => state!.waiting.length === 1)
            yield* server.cast("Refuse", { reason: "closed" })
            assert.deepInclude(yield* failureOf(second), { _tag: "Refused", reason: "closed" })
            assert.deepStrictEqual(yield* waitingCalls(["Gate"]), [])
          })
        )
        live(
          `a handler can reply to its own call with replyTo (${mode})`,
          Effect.gen(function*() {
            const server = yield* startGate(options)
            assert.strictEqual(yield* server.call("Self"), "from myself")
            assert.strictEqual(yield* server.priorityCall("Self"), "from myself")
            assert.deepStrictEqual(yield* waitingCalls(["Gate"]), [])
          })
        )
        live(
          `a handler's replyTo to its own call wins over a later reply or stop, but an error undoes it (${mode})`,
          Effect.gen(function*() {
            const server = yield* startGate(options)
            assert.strictEqual((yield* Effect.flip(server.call("SelfThen", "fail")))._tag, "Refused")
            assert.strictEqual(yield* server.call("SelfThen", "reply"), "from myself")
            assert.strictEqual(yield* server.call("SelfThen", "stop"), "from myself")
          })
        )
      }
      live.startedOnly("calls in the host's process are inline, and end with the host")(
        "a server that was restarted in another tenant layer can send a deferred reply",
        Effect.gen(function*() {
          const local = yield* Gate.client()
          const remote = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(Gate.client()))
          const calls = yield* Effect.scoped(Effect.gen(function*() {
            const server = yield* startGate()
            const calls = [
              yield* Effect.forkDetach(local.call("Enter", undefined, { timeout: "20 seconds" })),
              yield* Effect.forkDetach(remote.call("Enter", undefined, { timeout: "20 seconds" }))
            ]
            yield* until(server.state, (state) => state!.waiting.length === 2)
            return calls
          }))
          const again = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startGate()))
          yield* again.cast("Leave", { as: "at last" })
          assert.deepStrictEqual(yield* Effect.forEach(calls, Fiber.join), ["at last", "at last"])
        })
      )
      live(
        "the tools show the tuid of a stored caller as it was written, and the caller gets its reply",
        Effect.gen(function*() {
          const tuid = ["gate", 7, Uint8Array.of(1)]
          const server = yield* Gate.start(gate, { ...fastRestart, tuid })
          const call = yield* Effect.forkChild(server.call("Enter"))
          yield* until(server.state, (state) => state!.waiting.length === 1)
          const { state } = yield* Tenant.transact(Admin.servers.get("Gate", tuid))
          assert.include(JSON.stringify(state), `"tuid":["gate",7,{"text":"0x01"}]`)
          yield* server.cast("Leave", { as: "entered" })
          assert.strictEqual(yield* Fiber.join(call), "entered")
        })
      )
      live(
        "a second reply to the same call is dropped",
        Effect.gen(function*() {
          const server = yield* startGate()
          const call = yield* Effect.forkChild(server.call("Enter"))
          const [from] = (yield* until(server.state, (state) => state!.waiting.length === 1))!.waiting
          let written = ""
          const tenant = yield* interceptedTenant({
            before: ({ mutations }) =>
              Effect.sync(() => {
                for (const write of mutations) if ("value" in write) written += Buffer.from(write.value).toString()
              })
          })
          const reply = (text: string) => inTenant(tenant)(Tenant.transact(Gate.replyTo(from!, Exit.succeed(text))))
          yield* reply("first")
          assert.strictEqual(yield* Fiber.join(call), "first")
          yield* reply("second")
          assert.deepStrictEqual(written.match(/first|second/g), ["first"])
          assert.strictEqual(yield* server.call("Echo", { bytes: 2 }), "é")
        })
      )
      live(
        "replyTo with another server's caller or the wrong type dies with both names and sends no reply",
        Effect.gen(function*() {
          const gates = yield* startGate()
          const boards = yield* startBoard()
          const foreign = yield* Effect.forkChild(boards.call("Wait"))
          const [from] = (yield* until(boards.state, (state) => state!.waiting.length === 1))!.waiting
          const wrongServer = defectOf(yield* Effect.exit(Tenant.transact(Gate.replyTo(from!, Exit.succeed("a")))))
          assert.include(wrongServer, "Gate")
          assert.include(wrongServer, "Board")
          assert.include(wrongServer, "Wait")
          const counting = yield* Effect.forkChild(gates.call("Count"))
          const [count] = (yield* until(gates.state, (state) => state!.waiting.length === 1))!.waiting
          const wrongType = defectOf(yield* Effect.exit(Tenant.transact(Gate.replyTo(count!, Exit.succeed("text")))))
          assert.include(wrongType, "Gate")
          assert.include(wrongType, "Count")
          yield* Tenant.transact(Gate.replyTo(count!, Exit.succeed(7)))
          yield* Tenant.transact(Board.replyTo(from!, Exit.succeed("right")))
          assert.strictEqual(yield* Fiber.join(counting), 7)
          assert.strictEqual(yield* Fiber.join(foreign), "right")
        })
      )
    })

    describe("casts from handlers and transactions", () => {
      for (const [mode, options] of Object.entries({ inline: {}, queued: { consumeK: 3 } })) {
        live(
          `a handler's casts reach another server and its own server once, after the current message (${mode})`,
          Effect.gen(function*() {
            const gates = yield* startGate(options)
            const boards = yield* startBoard(options)
            yield* boards.call("Forward", { item: "a", end: "" })
            yield* boards.call("Forward", { item: "b", end: "crash" })
            yield* until(boards.state, (state) => state!.log.length === 6)
            assert.deepStrictEqual(yield* boards.call("Log"), [
              "forwarded a",
              "1 a",
              "2 a",
              "forwarded b",
              "1 b",
              "2 b"
            ])
            assert.deepStrictEqual(yield* until(gates.call("Log"), (log) => log.length >= 2), ["a", "b"])
            assert.strictEqual(yield* gates.queueLength, 0)
          })
        )
      }
      live(
        "the casts of a priority call that crashes are not sent",
        Effect.gen(function*() {
          const boards = yield* startBoard()
          const error = yield* Effect.flip(boards.priorityCall("Forward", { item: "a", end: "crash" }))
          assert.strictEqual(error._tag, "HandlerCrashed")
          assert.deepStrictEqual(yield* scan(["Gate"]), [])
          assert.deepStrictEqual(yield* boards.call("Log"), [])
        })
      )
      live(
        "casts in an application transaction commit or roll back with that transaction",
        Effect.gen(function*() {
          const server = yield* startGate()
          const both = (end: Effect.Effect<void, string>) =>
            Tenant.transact(
              Effect.andThen(
                Effect.all([
                  Transaction.set(["order"], Uint8Array.of(1)),
                  Gate.castTx("Note", { item: "a" }),
                  Gate.castAllTx([["Note", { item: "b" }], ["Note", { item: "c" }]])
                ]),
                end
              )
            )
          assert.strictEqual(yield* Effect.flip(both(Effect.fail("no"))), "no")
          assert.isUndefined(yield* Tenant.transact(Transaction.get(["order"])))
          yield* both(Effect.void)
          assert.deepStrictEqual(yield* until(server.call("Log"), (log) => log.length > 0), ["a", "b", "c"])
          const wrong: any = yield* Effect.flip(
            failWithDefect(Tenant.transact(Gate.castTx("Note", { item: 7 } as any)))
          )
          assert.deepStrictEqual([wrong._tag, wrong.field], ["InvalidPayload", "item"])
          const tuid = yield* Effect.flip(
            failWithDefect(Tenant.transact(Gate.castTx("Note", { item: "" }, { tuid: [] })))
          )
          assert.strictEqual(tuid._tag, "InvalidTuid")
        })
      )
    })
  })
})
