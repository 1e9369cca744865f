/** Tests that every cause of a stuck server or tenant is reported, and that finding them is cheap. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Layer, Logger, Redacted, References, Schedule, Schema, Scope, Stream } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { LoadFailures } from "../../../src/internal/server/storage/state/loadFailure.ts"
import type { ProblemOptions } from "../../../src/internal/tools/admin/problems/tenantProblems.ts"
import type { DurableActionRow } from "../../../src/internal/tools/admin/servers/durableActions.ts"
import type { ServerListOptions } from "../../../src/internal/tools/admin/servers/list.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const { transact } = Tenant

const messages = {
  Add: DgenServer.cast(),
  Get: DgenServer.call({ success: Schema.Int }),
  Crash: DgenServer.cast(),
  Forward: DgenServer.cast(),
  Order: DgenServer.cast(),
  Close: DgenServer.cast()
}

const actions = {
  Charge: DgenServer.durable({
    payload: { card: Schema.Redacted(Schema.String), cents: Schema.Int },
    retry: Schedule.spaced("1 hour")
  }),
  Ship: DgenServer.durable({})
}

class Cart extends DgenServer.Service<Cart>()("Cart", { hosted: true, state: Schema.Int, messages, actions }) {}

class Full extends DgenServer.Service<Full>()("Full", {
  hosted: true,
  state: Schema.Int,
  maxQueueLength: 1,
  messages: { Add: DgenServer.cast() }
}) {}

const charge = Cart.action("Charge", { card: Redacted.make("4242"), cents: 5 })
const ship = Cart.action("Ship", undefined)

const behaviour = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.noReply(count + 1),
    Get: (_, count) => DgenServer.reply(count, count),
    Crash: () => Effect.die(new Error("out of ink")),
    Forward: (_, count) =>
      Effect.as(Effect.orDie(Full.castTx("Add", undefined, { tuid: ["full"] })), DgenServer.noReply(count)),
    Order: (_, count) => DgenServer.noReply(count + 1, [charge, ship, ship]),
    Close: () => DgenServer.noReply(DgenServer.terminate)
  }
})

const hostCarts = (options: DgenServer.HostOptions = {}) =>
  Layer.build(
    Layer.fresh(Cart.layerHost(behaviour, { shutdownGrace: 0, ...options })).pipe(
      Layer.provide(Cart.layerActions({ Charge: () => Effect.fail("card declined"), Ship: () => Effect.void }))
    )
  )

const cast = (id: string | number, tag: "Add" | "Crash" | "Forward" | "Order" | "Close") =>
  Effect.flatMap(Cart.client({ tuid: [id] }), (cart) => cart.cast(tag))

const listStuck = (options: ServerListOptions = {}) =>
  Effect.map(
    Stream.runCollect(Admin.servers.listAll({ stuck: true, ...options })),
    (rows) => rows.map(({ definition, stuck, tuid }) => `${definition} ${tuid.text} ${stuck}`)
  )

const untilStuck = (...expected: ReadonlyArray<string>) => until(listStuck(), (found) => `${found}` === `${expected}`)

const tenantProblems = (options?: ProblemOptions) =>
  Effect.map(
    Admin.tenants.problems(options),
    ({ items }) => items.map(({ _tag, subject }) => `${Admin.formatSubject(subject)}: ${_tag}`)
  )

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (found) => assert.deepStrictEqual(found, [])
)

/** Runs an effect in a process of its own, and returns the effect that stops the process. */
const spawn = Effect.fnUntraced(function*<E>(start: Effect.Effect<unknown, E, Tenant.Tenant | Scope.Scope>) {
  const scope = yield* Scope.fork(yield* Scope.Scope)
  yield* Scope.provide(Effect.flatMap(otherTenantLayer, (layer) => inTenant(layer)(start)), scope)
  return Scope.close(scope, Exit.void)
})

const migrations = {
  none: Schema.Int,
  working: DgenServer.versions(Schema.Int).to(Schema.Int, (count) => count),
  throwing: DgenServer.versions(Schema.Int).to(Schema.Int, () => {
    throw new Error("no such column")
  })
}

/** Returns one version of an application with a single counter. */
const makeVersion = (hosted: boolean, migration: keyof typeof migrations) => {
  const options = { hosted, state: migrations[migration], messages: { Add: messages.Add, Get: messages.Get } }
  const Counter: any = DgenServer.Service<any>()("Counter", options as never)
  const behaviour = Counter.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (_: void, count: number) => DgenServer.noReply(count + 1),
      Get: (_: void, count: number) => DgenServer.reply(count, count)
    }
  })
  const run: Effect.Effect<unknown, Error, Tenant.Tenant | Scope.Scope> = hosted
    ? Layer.build(Counter.layerHost(behaviour, { deadLetterThreshold: 1 }) as Layer.Layer<never, Error, Tenant.Tenant>)
    : Counter.start(behaviour, { tuid: ["c"] })
  const send = (method: "cast" | "call", tag: string): Effect.Effect<unknown, Error, Tenant.Tenant> =>
    Effect.flatMap(Counter.client({ tuid: ["c"] }), (client: any) => client[method](tag)) as never
  return { run, send }
}

const counter = transact(Admin.servers.get("Counter", ["c"]))

storeSuite((store, backend) => {
  const test = makeTests(backend, "problems")

  describe(`${store}: stuck servers`, () => {
    test(
      "a crashing message and a blocked message are problems, with their errors",
      Effect.gen(function*() {
        yield* hostCarts()
        yield* (yield* Full.client({ tuid: ["full"] })).cast("Add")
        yield* Effect.all([cast("ada", "Crash"), cast("bob", "Forward"), cast("eve", "Add")])
        yield* untilStuck("Cart [\"ada\"] crashing", "Cart [\"bob\"] blocked", "Full [\"full\"] noHost")
        const { hasState, problems: [problem] } = yield* transact(Admin.servers.get("Cart", ["ada"]))
        assert.isFalse(hasState)
        assert.include(problem!.error, "out of ink")
        yield* transact(Admin.messages.deadLetter("Cart", ["ada"], problem!.messageId!))
        assert.include(yield* listStuck(), "Cart [\"ada\"] deadLetters")
        yield* Admin.deadLetters.removeAll("Cart", ["ada"])
        assert.deepStrictEqual(yield* listStuck({ prefix: ["ada"] }), [])
        yield* assertConsistent
      })
    )

    test(
      "a hosted server with messages is stuck while no live process hosts it",
      Effect.gen(function*() {
        yield* Effect.flatten(spawn(hostCarts()))
        yield* cast("ada", "Add")
        assert.deepStrictEqual(yield* listStuck(), ["Cart [\"ada\"] noHost"])
        yield* hostCarts()
        yield* untilStuck()
      })
    )

    for (const hosted of [true, false]) {
      const kind = hosted ? "hosted" : "started"
      const failMigration = Effect.gen(function*() {
        const [first, broken] = [makeVersion(hosted, "none"), makeVersion(hosted, "throwing")]
        const stop = yield* spawn(first.run)
        yield* Effect.all([first.send("cast", "Add"), first.send("call", "Get"), stop])
        const stopBroken = yield* spawn(Effect.ignore(broken.run))
        if (hosted) yield* first.send("cast", "Add")
        const { attempts, problems } = yield* until(counter, ({ stuck }) => stuck.includes("unloadableState"))
        assert.include(problems[0]!.error, "no such column")
        assert.strictEqual(attempts, 0)
        return stopBroken
      })

      test(
        `a failed migration of a ${kind} server is a problem until the state loads`,
        Effect.gen(function*() {
          const stopBroken = yield* failMigration
          assert.deepStrictEqual(yield* tenantProblems(), ["Counter [\"c\"]: unloadableState"])
          yield* Effect.andThen(assertConsistent, stopBroken)
          const fixed = makeVersion(hosted, "working")
          yield* spawn(fixed.run)
          assert.strictEqual(yield* fixed.send("call", "Get"), hosted ? 2 : 1)
          assert.deepStrictEqual((yield* counter).problems, [])
          if (hosted) yield* until(transact(Admin.servers.list({ stuck: true })), ({ scanned }) => scanned === 0)
        })
      )

      if (hosted) {
        test(
          "a failed migration of a server without messages is a problem until a host with the fix starts",
          Effect.gen(function*() {
            yield* Effect.flatten(failMigration)
            const { items } = yield* transact(Admin.servers.queue("Counter", ["c"]))
            yield* transact(Admin.messages.remove("Counter", ["c"], items[0]!.id))
            const stopBroken = yield* spawn(makeVersion(true, "throwing").run)
            yield* Effect.andThen(Effect.sleep("1 second"), stopBroken)
            assert.deepStrictEqual((yield* counter).stuck, ["unloadableState"])
            yield* spawn(makeVersion(true, "working").run)
            yield* untilStuck()
          })
        )
      }

      test(
        `killing a ${kind} server deletes the record of its failed migration`,
        Effect.gen(function*() {
          yield* failMigration
          yield* Admin.servers.kill("Counter", ["c"])
          assert.deepStrictEqual(yield* listStuck(), [])
          yield* assertConsistent
        })
      )
    }

    test(
      "a host that keeps failing to load a newer state records that once per minute",
      Effect.gen(function*() {
        const [newer, older] = [makeVersion(true, "working"), makeVersion(true, "none")]
        const stop = yield* spawn(newer.run)
        yield* Effect.all([newer.send("cast", "Add"), newer.send("call", "Get"), stop])
        let records = 0
        const isRecord = inTable(LoadFailures)
        const process = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.sync(() =>
              void (records += mutations.filter((write) => write.op === "set" && isRecord(write.key)).length)
            )
        })
        yield* inTenant(process)(older.run)
        for (let count = 0; count < 10; count++) yield* Effect.delay(newer.send("cast", "Add"), "2 seconds")
        assert.include((yield* counter).problems[0]!.error, "version 2")
        assert.strictEqual(records, 1)
      })
    )

    test.slow(
      "the search for stuck servers reads no idle hosted server, and pages through all stuck ones",
      Effect.gen(function*() {
        yield* hostCarts({ deadLetterThreshold: 1 })
        const ids = Array.from({ length: 200 }, (_, id) => id)
        yield* Effect.forEach(ids, (id) => cast(id, id % 5 === 0 ? "Crash" : "Add"), { concurrency: "unbounded" })
        const expected = ids.filter((id) => id % 5 === 0).map((id) => `Cart [${id}] deadLetters`)
        yield* untilStuck(...expected)
        yield* until(transact(Admin.servers.list({ stuck: true })), ({ scanned }) => scanned === expected.length)
        assert.deepStrictEqual(yield* listStuck({ limit: 3 }), expected)
        assert.deepStrictEqual(yield* listStuck({ prefix: [15] }), ["Cart [15] deadLetters"])
        const { isTruncated, items } = yield* Admin.tenants.problems({ limit: 7 })
        assert.deepStrictEqual([items.length, isTruncated], [7, true])
      })
    )
  })

  describe(`${store}: durable actions in admin operations`, () => {
    const chargeType = ["effect-dgen/durable", "Cart", "Charge"]

    test(
      "a failing durable action makes its server stuck, even after the server has terminated",
      Effect.gen(function*() {
        yield* hostCarts()
        yield* Effect.andThen(cast("ada", "Order"), cast("ada", "Close"))
        yield* untilStuck("Cart [\"ada\"] blockedActions")
        const detail = yield* until(transact(Admin.servers.get("Cart", ["ada"])), ({ hasState }) => !hasState)
        const { description, error, job, remedy } = detail.problems[0]!
        assert.include(remedy, "`jobs requeue`")
        assert.strictEqual(detail.pendingActions, 3)
        assert.include(description, "blocks 2 later actions")
        assert.include(error, "card declined")
        const pending = Effect.map(
          transact(Admin.jobs.types()),
          ({ items }) => items.map(({ counts }) => counts.pending)
        )
        assert.deepStrictEqual(yield* pending, [1, 2])
        yield* transact(Admin.jobs.remove(chargeType, job!.id.json as string))
        yield* until(pending, (counts) => `${counts}` === "0,0")
        yield* untilStuck()
        yield* Effect.andThen(cast("bob", "Order"), untilStuck("Cart [\"bob\"] blockedActions"))
        yield* Admin.servers.purge("Cart", { prefix: ["bob"] })
        assert.deepStrictEqual(yield* pending, [0, 0])
        yield* assertConsistent
      })
    )

    test(
      "a dead durable action is a problem of its server, also after a kill, until it is removed or purged",
      Effect.gen(function*() {
        class Till extends DgenServer.Service<Till>()("Till", {
          hosted: true,
          state: Schema.Int,
          messages: { Pay: DgenServer.cast() },
          actions: { Charge: DgenServer.durable({ maxAttempts: 1 }) }
        }) {}
        const behaviour = Till.behaviour({
          init: Effect.succeed(0),
          handlers: { Pay: (_, paid) => DgenServer.noReply(paid + 1, [Till.action("Charge")]) }
        })
        const actions = Till.layerActions({ Charge: () => Effect.fail("card declined") })
        yield* Layer.build(Layer.provide(Till.layerHost(behaviour), actions))
        for (const name of ["ada", "bob"]) yield* (yield* Till.client({ tuid: [name] })).cast("Pay")
        const both = ["Till [\"ada\"] deadActions", "Till [\"bob\"] deadActions"]
        yield* untilStuck(...both)
        const { items } = yield* transact(Admin.servers.list())
        assert.deepStrictEqual(items.map(({ stuck }) => stuck), [["deadActions"], ["deadActions"]])
        assert.deepStrictEqual(yield* tenantProblems(), [`Till ["ada"]: deadActions`, `Till ["bob"]: deadActions`])
        yield* Effect.andThen((yield* Till.client({ tuid: ["ada"] })).kill, untilStuck(...both))
        const { error, job } = (yield* transact(Admin.servers.get("Till", ["ada"]))).problems[0]!
        assert.include(error, "card declined")
        yield* transact(Admin.durableActions.requeue("Till", job!.id.json as string))
        yield* untilStuck(...both)
        yield* transact(Admin.durableActions.remove("Till", job!.id.json as string))
        yield* untilStuck(both[1]!)
        yield* Effect.andThen(Admin.servers.purge("Till", { prefix: ["bob"] }), untilStuck())
        yield* assertConsistent
      })
    )

    test(
      "a durable action's job, log lines and listing name each other without the definition",
      Effect.gen(function*() {
        const lines: Array<{ readonly text: string; readonly annotations: object }> = []
        const logger = Logger.make(({ fiber, message }) =>
          lines.push({ text: String(message), annotations: fiber.getRef(References.CurrentLogAnnotations) })
        )
        yield* Effect.provide(hostCarts(), Logger.layer([logger]))
        yield* Effect.andThen(cast("ada", "Order"), untilStuck("Cart [\"ada\"] blockedActions"))
        const line = yield* until(
          Effect.sync(() => lines.find(({ text }) => text.startsWith("Cart [\"ada\"]: the durable action \"Charge\""))),
          (found) => found !== undefined
        )
        assert.deepInclude(line?.annotations, { server: "Cart", tuid: "[\"ada\"]", action: "Charge" })

        const { items } = yield* transact(Admin.durableActions.list("Cart", { values: true }))
        assert.deepStrictEqual(items.map(({ job, tag }) => [tag, job !== undefined]), [
          ["Charge", true],
          ["Ship", false],
          ["Ship", false]
        ])
        assert.deepInclude(items[0]!.payload, { value: { card: "<redacted>", cents: 5 } })
        const job = yield* transact(Admin.jobs.get(chargeType, items[0]!.id))
        assert.deepStrictEqual(job.action, { definition: "Cart", tuid: items[0]!.tuid, tag: "Charge" })
        assert.strictEqual((yield* transact(Admin.durableActions.counts("Cart"))).pending, 3)
        assert.deepInclude(yield* Effect.flip(transact(Admin.durableActions.counts("Card"))), {
          _tag: "NameNotFound",
          kind: "definition"
        })

        yield* transact(Admin.jobs.remove(chargeType, items[0]!.id))
        yield* until(transact(Admin.durableActions.counts("Cart")), ({ finished }) => finished === 2)
        yield* Effect.andThen(cast("ada", "Order"), untilStuck("Cart [\"ada\"] blockedActions"))
        for (const limit of [1, 2, 50]) {
          const found: Array<string> = []
          let cursor: string | undefined
          do {
            const page: Admin.Page<DurableActionRow> = yield* transact(
              Admin.servers.durableActions("Cart", ["ada"], { cursor, limit })
            )
            found.push(...page.items.map(({ state, tag }) => `${tag} ${state}`))
            cursor = page.cursor
          } while (cursor !== undefined)
          assert.strictEqual(`${found}`, "Charge pending,Ship pending,Ship pending,Ship finished,Ship finished")
        }
      })
    )
  })

  describe(`${store}: the problems of a tenant`, () => {
    test(
      "due jobs without a worker, paused jobs and dead jobs are problems",
      Effect.gen(function*() {
        const Mail = Jobs.make("mail", { data: Schema.Null, maxAttempts: 1 })
        yield* transact(Mail.add("a", null))
        assert.deepStrictEqual(yield* tenantProblems(), [])
        assert.deepStrictEqual(yield* tenantProblems({ olderThan: 0 }), ["jobs of type \"mail\": noWorker"])
        yield* transact(Admin.jobs.pause("mail"))
        yield* Layer.build(Mail.layerWorker(() => Effect.fail("no route")))
        assert.deepStrictEqual(yield* tenantProblems({ olderThan: 0 }), ["jobs of type \"mail\": pausedJobs"])
        yield* transact(Admin.jobs.resume("mail"))
        const { items } = yield* until(Admin.tenants.problems(), ({ items }) => items.length > 0)
        assert.deepStrictEqual(items.map(({ _tag }) => _tag), ["deadJobs"])
        assert.include(items[0]!.error, "no route")
      })
    )

    test(
      "a failing projection and a blocked backfill are problems",
      Effect.gen(function*() {
        const options = {
          hosted: true,
          state: Schema.Int,
          events: Schema.Int,
          messages: { Add: messages.Add }
        } as const
        class Plain extends DgenServer.Service<Plain>()("Feed", options) {}
        class Indexed extends DgenServer.Service<Indexed>()("Feed", {
          ...options,
          indexes: { count: DgenServer.index((count: number) => [[count]], { unique: true }) }
        }) {}
        const source = { init: Effect.succeed(0), handlers: { Add: () => DgenServer.noReply(1) } }
        const stop = yield* spawn(Layer.build(Plain.layerHost(Plain.behaviour(source))))
        for (const id of [1, 2]) {
          const feed = yield* Plain.client({ tuid: [id] })
          yield* Effect.andThen(feed.cast("Add"), until(feed.state, (count) => count === 1))
        }
        yield* stop
        yield* spawn(Layer.build(Indexed.layerHost(Indexed.behaviour(source))))
        yield* Layer.build(Plain.layerProjection("search", () => Effect.fail("disk full")))
        yield* transact(Plain.emitTx(1, { tuid: [1] }))
        const expected =
          "index count version 1 of Feed: blockedBackfill,Feed [n]: unindexed,projection search of Feed: failingProjection"
        yield* until(tenantProblems(), (found) => `${found}`.replace(/Feed \[\d\]/, "Feed [n]") === expected)
        assert.match((yield* Admin.tenants.problems()).items[0]!.error!, /^\[\d\]: another server has the same key/)
      })
    )

    test(
      "an index that no live host declares is a problem, although other hosts run its definition",
      Effect.gen(function*() {
        const options = { hosted: true, state: Schema.Int, messages: { Add: messages.Add } } as const
        class Plain extends DgenServer.Service<Plain>()("Feed", options) {}
        class Indexed extends DgenServer.Service<Indexed>()("Feed", {
          ...options,
          indexes: { count: DgenServer.index((count: number) => [[count]]) }
        }) {}
        const source = { init: Effect.succeed(0), handlers: { Add: () => DgenServer.noReply(1) } }
        const indexedHost = Layer.build(Layer.fresh(Indexed.layerHost(Indexed.behaviour(source))))
        yield* yield* spawn(indexedHost)
        yield* spawn(Layer.build(Plain.layerHost(Plain.behaviour(source))))
        const feed = yield* Plain.client({ tuid: [1] })
        yield* Effect.andThen(feed.cast("Add"), until(feed.state, (count) => count === 1))
        yield* until(tenantProblems(), (found) => `${found}` === "index count version 1 of Feed: blockedBackfill")
        yield* spawn(indexedHost)
        assert.deepStrictEqual(yield* tenantProblems(), [])
      })
    )

    test.slow(
      "an execution whose runs fail is a problem, with its error, until a run succeeds",
      Effect.gen(function*() {
        const make = <S extends Schema.Top>(id: S) =>
          Workflow.make("Refund", { payload: { id }, idempotencyKey: () => "r" })
        const [Old, New] = [make(Schema.String), make(Schema.Int)]
        const { executionId: id } = yield* transact(DgenWorkflow.startTx(Old, { id: "r" }))
        const stop = yield* spawn(Layer.build(Layer.provide(New.toLayer(() => Effect.void), DgenWorkflow.layer())))
        // A worker registers in the background, so its first run can briefly be reported as having no worker.
        const { items: [problem] } = yield* until(
          Admin.tenants.problems(),
          ({ items }) => items.length > 0 && items[0]!._tag !== "noWorker"
        )
        assert.deepInclude(problem, {
          _tag: "failingExecution",
          subject: { _tag: "Execution", workflow: "Refund", id, idempotencyKey: "r" }
        })
        assert.include(problem!.error, "the payload cannot be decoded")
        yield* stop
        yield* Layer.build(Layer.provide(Old.toLayer(() => Effect.void), DgenWorkflow.layer()))
        yield* until(transact(Admin.workflows.get("Refund", id)), ({ status }) => status === "succeeded")
        assert.deepStrictEqual(yield* tenantProblems(), [])
      })
    )

    test(
      "a workflow without a worker and a stopped execution are problems, and the search finds the execution",
      Effect.gen(function*() {
        const Refund = Workflow.make("Refund", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })
          .annotate(Workflow.SuspendOnFailure, true)
        const { executionId: id } = yield* transact(DgenWorkflow.startTx(Refund, { id: "r" }))
        assert.deepStrictEqual(yield* tenantProblems({ olderThan: 0 }), ["workflow Refund: noWorker"])
        yield* Layer.build(Refund.toLayer(() => Effect.die("no bank")).pipe(Layer.provide(DgenWorkflow.layer())))
        const expected = `execution ${id} of workflow Refund: stoppedExecution`
        yield* until(tenantProblems(), (found) => `${found}` === expected)
        const [{ error, startedAt } = {}] = (yield* Admin.tenants.problems()).items
        assert.include(error, "no bank")
        assert.isDefined(startedAt)
        assert.deepStrictEqual((yield* transact(Admin.search(id.slice(0, 8)))).items, [
          { _tag: "Execution", workflow: "Refund", id }
        ])
        const { items } = yield* until(Admin.processes.list(), ({ items }) => items.length > 0)
        assert.deepStrictEqual(items.map(({ workflows }) => workflows), [["Refund"]])
      })
    )
  })
})
