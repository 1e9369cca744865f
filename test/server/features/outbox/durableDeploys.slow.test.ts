/**
 * Tests durable actions that the running version does not declare or cannot decode. Uses the memory backend and a test
 * clock.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema, type Scope } from "effect"
import { Admin, type Backend, DgenServer, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { packValue } from "../../../../src/internal/base/encoding/codec.ts"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import { getJobKeys } from "../../../../src/internal/jobs/definition/model.ts"
import {
  Heads,
  NextSequences,
  Outboxes,
  WaitingActions
} from "../../../../src/internal/server/features/outbox/layout.ts"
import { actionJobType } from "../../../../src/internal/server/features/outbox/storage.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { pass } from "../../../jobs/support.ts"
import { idle } from "../../../support/idle.ts"
import { captureLogs, overwrite, rowsUnder } from "../../support.ts"

const messages = { Do: DgenServer.call({ payload: { tags: Schema.Array(Schema.String) } }) }
const state = Schema.Int

/** The old version declares only `Send`. The new version adds `Ship`. */
class Old extends DgenServer.Service<Old>()("Orders", {
  state,
  messages,
  actions: { Send: DgenServer.durable({ payload: { n: Schema.Int } }) }
}) {}
class New extends DgenServer.Service<New>()("Orders", {
  state,
  messages,
  actions: {
    Send: DgenServer.durable({ payload: { n: Schema.Int } }),
    Ship: DgenServer.durable({ payload: { n: Schema.Int } })
  }
}) {}
/** A version in which `Send` has a different payload schema. */
class Other extends DgenServer.Service<Other>()("Orders", {
  state,
  messages,
  actions: { Send: DgenServer.durable({ payload: { n: Schema.Int, to: Schema.String } }) }
}) {}

const makeBehaviour = (definition: any) =>
  definition.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Do: ({ tags }: { readonly tags: ReadonlyArray<string> }, n: number) =>
        DgenServer.reply(undefined, n, tags.map((tag, i) => definition.action(tag, { n: i, to: "ada" })))
    }
  })

type Services = Tenant.Tenant | Backend.Backend | Scope.Scope

/** Starts the server as a separate process running the given version. Its actions are recorded in `done`. */
const deploy = (
  definition: any,
  done: Array<string>,
  options: DgenServer.Options = {}
): Effect.Effect<any, any, Services> =>
  Effect.gen(function*() {
    const { path } = yield* CurrentTenant
    const tenant = yield* Layer.build(Layer.fresh(Tenant.layer(path)))
    const actions: Layer.Layer<unknown> = definition.layerActions({
      Send: ({ n }: { readonly n: number }) => Effect.sync(() => void done.push(`Send ${n}`)),
      Ship: ({ n }: { readonly n: number }) => Effect.sync(() => void done.push(`Ship ${n}`))
    })
    const started: Effect.Effect<any, any, any> = definition.start(makeBehaviour(definition), {
      tuid: ["orders"],
      ...options
    })
    return yield* started.pipe(Effect.provide(actions), Effect.provideContext(tenant)) as Effect.Effect<
      any,
      any,
      Scope.Scope
    >
  })

const counts = Tenant.transact(Admin.durableActions.counts(New))

const itWithTestClock = (title: string, test: Effect.Effect<void, unknown, Services>) =>
  it.effect(title, () =>
    test.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["deploys"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(captureLogs().layer)
    ))

const outboxKeys = Effect.map(CurrentTenant, ({ prefix }) => Outboxes.at(prefix, ["Orders"]))

/** Writes durable actions to the outbox from a process that does not run them. */
const enqueueActions = (
  definition: any,
  ...tags: ReadonlyArray<string>
): Effect.Effect<unknown, any, Tenant.Tenant | Backend.Backend> =>
  Effect.scoped(
    Effect.flatMap(
      deploy(definition, [], { consume: false }),
      (server) => server.priorityCall("Do", { tags }) as Effect.Effect<unknown, any>
    )
  )

describe("durable actions from another application version", () => {
  itWithTestClock(
    "an undeclared durable action blocks its outbox until a version that declares it runs",
    Effect.gen(function*() {
      yield* enqueueActions(New, "Send", "Ship", "Send")
      const old: Array<string> = []
      yield* Effect.scoped(Effect.gen(function*() {
        yield* deploy(Old, old)
        yield* idle
        yield* pass("5 minutes")
        assert.deepStrictEqual(old, ["Send 0"])
        assert.strictEqual((yield* counts).pending, 2)
        const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(Old))
        assert.deepStrictEqual(actions.map(({ state, tag }) => [tag, state] as any), [
          ["Send", "finished"],
          ["Ship", "pending"],
          ["Send", "pending"]
        ])
      }))
      const done: Array<string> = []
      yield* deploy(New, done)
      yield* idle
      assert.deepStrictEqual(done, ["Ship 1", "Send 2"])
    })
  )
  itWithTestClock(
    "an undeclared durable action is dead after ten minutes without a worker, and the outbox continues",
    Effect.gen(function*() {
      yield* enqueueActions(New, "Ship", "Send")
      const old: Array<string> = []
      yield* Effect.scoped(Effect.gen(function*() {
        yield* deploy(Old, old)
        yield* idle
        yield* pass("9 minutes")
        assert.deepStrictEqual(old, [])
        yield* pass("4 minutes")
        assert.deepStrictEqual(old, ["Send 1"])
        assert.strictEqual((yield* counts).dead, 1)
      }))
      const [dead] = (yield* Tenant.transact(Admin.durableActions.list(Old, { state: "dead" }))).items
      assert.include(dead!.error, "Ship")
      assert.deepStrictEqual(dead!.tuid, ["orders"])
      // Requeue the action, so that the version that declares it can run it.
      yield* Tenant.transact(Admin.durableActions.requeue(Old, dead!.id))
      const done: Array<string> = []
      yield* deploy(New, done)
      yield* idle
      assert.deepStrictEqual(done, ["Ship 0"])
    })
  )
  itWithTestClock(
    "an old version does not mark undeclared durable actions dead while another process runs them",
    Effect.gen(function*() {
      const done: Array<string> = []
      yield* deploy(Old, [])
      const server = yield* deploy(New, done)
      for (let i = 0; i < 30; i++) {
        yield* (server.call("Do", { tags: ["Ship"] }) as Effect.Effect<unknown, any>)
        yield* pass("1 minute")
      }
      assert.strictEqual(done.length, 30)
      assert.strictEqual((yield* counts).dead, 0)
    })
  )
  itWithTestClock(
    "a durable action with an undecodable payload waits for a version that can decode it",
    Effect.gen(function*() {
      yield* enqueueActions(Old, "Send")
      const other: Array<string> = []
      yield* Effect.scoped(Effect.gen(function*() {
        yield* deploy(Other, other)
        yield* idle
        yield* pass("5 minutes")
      }))
      assert.strictEqual((yield* counts).pending, 1)
      const old: Array<string> = []
      yield* Effect.scoped(Effect.gen(function*() {
        yield* deploy(Old, old)
        yield* pass("1 minute")
      }))
      assert.deepStrictEqual([other, old], [[], ["Send 0"]])
    })
  )
})

describe("corrupt outbox data", () => {
  /** Overwrites the outbox row with the given sequence number. */
  const overwriteRow = (number: number, value: Uint8Array) =>
    Effect.flatMap(
      outboxKeys,
      (keys) =>
        overwrite([{ op: "set", key: Tuple.pack([number, 1, 1], WaitingActions.of(keys).pack([["orders"]])), value }])
    )

  for (
    const [corruption, value] of Object.entries({
      "empty": new Uint8Array(0),
      "garbage": Uint8Array.of(0xff, 0xc1, 1, 2, 3),
      "unknown format": packValue([9, "id", "Send", new Uint8Array(0), null, null, 0]),
      "missing id": packValue([1, "", "Send", new Uint8Array(0), null, null, 0]),
      "invalid data": packValue([1, "id", "Send", 7, null, null, 0])
    })
  ) {
    itWithTestClock(
      `a corrupt outbox row (${corruption}) is dead after ten minutes, and the next action runs`,
      Effect.gen(function*() {
        yield* enqueueActions(Old, "Send", "Send", "Send")
        yield* overwriteRow(0, value)
        const done: Array<string> = []
        yield* deploy(Old, done)
        yield* idle
        assert.deepStrictEqual(done, ["Send 0"])
        const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(Old, { state: "pending" }))
        assert.strictEqual(actions.length, 2)
        yield* pass("15 minutes")
        assert.deepStrictEqual(done, ["Send 0", "Send 2"])
        assert.strictEqual((yield* counts).dead, 1)
        assert.strictEqual(
          (yield* Tenant.transact(Admin.durableActions.list(Old, { state: "dead" }))).items[0]!.tag as string,
          ""
        )
        assert.strictEqual(yield* Admin.durableActions.removeAll(Old), 1)
      })
    )
  }
  itWithTestClock(
    "an outbox row whose job data is undecodable is eventually dead, and the next action runs",
    Effect.gen(function*() {
      yield* enqueueActions(Old, "Send", "Send", "Send")
      yield* overwriteRow(0, packValue([1, "corrupt", "Send", Uint8Array.of(0xc1), null, null, 0]))
      const done: Array<string> = []
      yield* deploy(Old, done)
      yield* idle
      yield* pass("15 minutes")
      assert.deepStrictEqual(done, ["Send 0", "Send 2"])
      assert.strictEqual((yield* counts).dead, 1)
      // The job data does not identify its server, so there is no outbox to requeue it to.
      const error = yield* Effect.flip(Tenant.transact(Admin.durableActions.requeue(Old, "corrupt")))
      assert.include(error.message, "too damaged")
      assert.strictEqual(yield* Admin.jobs.requeueAll(actionJobType("Orders", "Send")), 0)
      assert.strictEqual(yield* Admin.durableActions.requeueAll(Old), 0)
    })
  )
  itWithTestClock(
    "the next durable action runs when the job of the outbox head was deleted externally",
    Effect.gen(function*() {
      yield* enqueueActions(New, "Ship", "Send")
      const { prefix } = yield* CurrentTenant
      const jobs = getJobKeys(prefix, actionJobType("Orders", "Ship"))
      // Delete all keys of the job type.
      yield* overwrite([{ op: "clearRange", begin: jobs.prefix, end: Ranges.endOf(jobs.prefix) }])
      const done: Array<string> = []
      yield* deploy(New, done)
      yield* idle
      yield* pass("2 minutes")
      assert.deepStrictEqual(done, ["Send 1"])
    })
  )
  itWithTestClock(
    "pending durable actions run when the outbox head and sequence number are corrupt",
    Effect.gen(function*() {
      yield* enqueueActions(Old, "Send", "Send", "Send")
      const keys = yield* outboxKeys
      yield* overwrite([
        { op: "set", key: Heads.of(keys).pack([["orders"]]), value: Uint8Array.of(0xc1) },
        { op: "set", key: NextSequences.of(keys).pack([["orders"]]), value: Uint8Array.of(0xc1) }
      ])
      yield* enqueueActions(Old, "Send")
      const done: Array<string> = []
      yield* deploy(Old, done)
      yield* idle
      yield* pass("2 minutes")
      assert.deepStrictEqual(done.toSorted(), ["Send 0", "Send 0", "Send 1", "Send 2"])
      assert.strictEqual((yield* counts).pending, 0)
    })
  )
  itWithTestClock(
    "finished durable actions leave no per-server keys, and their jobs are retained for an hour",
    Effect.gen(function*() {
      const done: Array<string> = []
      const server = yield* deploy(Old, done)
      yield* (server.call("Do", { tags: ["Send", "Send"] }) as Effect.Effect<unknown, any>)
      yield* idle
      const keys = yield* outboxKeys
      const left = (yield* rowsUnder(keys.prefix)).map(({ key }) => Tuple.unpack(key, keys.prefix.length)[0])
      assert.deepStrictEqual(left, ["rows", "tag"])
      assert.strictEqual((yield* counts).finished, 2)
      yield* pass("61 minutes")
      assert.strictEqual((yield* counts).finished, 0)
    })
  )
})
