/** A viewer who is denied some objects learns nothing about them from lists, and still sees the other rows. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, type Dashboard, DgenServer, DgenWorkflow, Jobs, Tenant, Tuple } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { CurrentAttempt } from "../../../src/internal/store/transaction/service.ts"
import type { ScheduleRow } from "../../../src/internal/tools/admin/jobs/schedules.ts"
import type { ExecutionRow } from "../../../src/internal/tools/admin/workflows/list.ts"
import { linkChild } from "../../../src/internal/workflows/storage/stateMachine.ts"
import { Current, Unindexed } from "../../server/features/indexes/users.ts"
import { Order, orderDetail, orderHostLayer, orderRoute, seedBlockedAction } from "./incident.ts"
import { cartHostLayer, cast, Letters, mountDashboard, seedJobs, test, until } from "./support.ts"
import { seedOrder, seedPayments, untilStatus } from "./workflowFixture.ts"

const viewer = (isDenied: (access: Dashboard.Access) => boolean) =>
  Effect.map(
    mountDashboard({ authorize: (access) => Effect.succeed(!isDenied(access)) }),
    (fetchApp) => (path: string) =>
      Effect.flatMap(fetchApp(`/dgen/api/${path}`), (response) => Effect.promise(() => response.text()))
  )

describe("dashboard lists with denied rows", () => {
  test(
    "denied servers are not listed and do not fill the page of servers, problems or matches",
    Effect.gen(function*() {
      for (let n = 0; n < 60; n++) yield* cast("Add", "", ["bob", n])
      yield* cast("Add", "", ["zoe"])
      const read = yield* viewer(({ tuid }) => tuid?.[0] === "bob")
      for (
        const path of [
          "servers",
          "servers.list?limit=50",
          "problems",
          "tenants.problems?limit=25",
          "tenants.search?text=[&limit=25"
        ]
      ) {
        const text = yield* read(path)
        assert.include(text, "zoe", path)
        assert.notInclude(text, "bob", path)
      }
    })
  )

  test(
    "the problems of an index do not name a denied server",
    Effect.gen(function*() {
      yield* Effect.all([Unindexed.write("denied-1", "a@"), Unindexed.write("denied-2", "a@")])
      yield* Effect.andThen(Current.startHost, until(Current.status, (status) => status === "problems"))
      const [readAll, read] = [yield* viewer(() => false), yield* viewer(({ tuid }) => tuid !== undefined)]
      assert.include(yield* read("problems"), "blockedBackfill")
      for (const path of ["problems", "indexes.problems?definition=User&index=email&version=1"]) {
        assert.include(yield* readAll(path), "denied-", path)
        assert.notInclude(yield* read(path), "denied-", path)
      }
    })
  )

  test(
    "the problem of a job type does not quote the error of a denied job",
    Effect.gen(function*() {
      yield* seedJobs("private")
      assert.include(yield* (yield* viewer(() => false))("problems"), "private")
      const text = yield* (yield* viewer(({ job }) => job?.id === "dies"))("problems")
      assert.include(text, "deadJobs")
      assert.notInclude(text, "private")
    })
  )

  test(
    "the overview omits denied definitions and job types",
    Effect.gen(function*() {
      yield* Effect.all([Layer.build(cartHostLayer), cast("Add", ""), seedJobs()])
      assert.match(yield* (yield* viewer(() => false))("overview"), /Cart.*letters/)
      const read = yield* viewer(({ definition, job }) => definition !== undefined || job !== undefined)
      assert.notMatch(yield* read("overview"), /Cart|letters/)
    })
  )

  test(
    "denied job types do not fill the overview",
    Effect.gen(function*() {
      const types = [...Array.from({ length: 200 }, (_, n) => `denied-${n}`), "mail"]
      yield* Tenant.transact(Effect.forEach(types, (type) => Jobs.make(type, { data: Schema.Int }).add(1, 1)))
      const text = yield* (yield* viewer(({ job }) => String(job?.type).startsWith("denied")))("overview")
      assert.include(text, "mail")
      assert.notInclude(text, "denied")
    })
  )

  test(
    "a cursor does not contain the tuid of a denied server, and continues the list",
    Effect.gen(function*() {
      for (const name of ["ada", "bob", "zoe"]) yield* cast("Add", "", [name])
      const read = yield* viewer(({ tuid }) => tuid?.[0] === "bob")
      const page = (cursor = "") => Effect.map(read(`servers.list?limit=1&cursor=${cursor}`), JSON.parse)
      const { cursor } = yield* page()
      // The stored position is after the keys of ada, or at those of bob.
      for (const encoding of ["hex", "base64url"] as const) {
        assert.notMatch(Buffer.from(cursor, encoding).toString(), /Cart.*(ada|bob)/s)
      }
      const next = yield* page(cursor)
      assert.deepStrictEqual([next.items[0].tuid.elements, next.cursor], [["zoe"], undefined])
    })
  )
})

const Reports = Jobs.make("reports", { data: Schema.Int })

class Inbox extends DgenServer.Service<Inbox>()("Inbox", {
  state: Schema.Int,
  messages: { Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) }) }
}) {}

const isBob = ({ tuid }: Dashboard.Access) => tuid?.[0] === "bob"

const addReport = (name: string, n: number) =>
  Reports.add([name, n], n, { onEnd: Inbox.continuation("Ended", { tuid: [name] }) })

/** Asserts that each response has the secret for a viewer who may read everything, and not for the denied viewer. */
const assertHidden = Effect.fnUntraced(function*(
  isDenied: (access: Dashboard.Access) => boolean,
  secret: string,
  paths: ReadonlyArray<string>
) {
  const [readAll, read] = [yield* viewer(() => false), yield* viewer(isDenied)]
  for (const path of paths) {
    assert.include(yield* readAll(path), secret, path)
    assert.notInclude(yield* read(path), secret, path)
  }
  return read
})

describe("dashboard lists of jobs and executions with denied rows", () => {
  test(
    "jobs whose continuations name a denied server are not listed and do not fill the page",
    Effect.gen(function*() {
      yield* Tenant.transact(Effect.forEach([0, 1, 2, 3, 4], (n) => addReport("bob", n)))
      yield* Tenant.transact(addReport("zoe", 0))
      const path = "jobs.list?type=reports&limit=2"
      const read = yield* assertHidden(isBob, "bob", [
        path,
        "tenants.search?text=[\"bob\",0]",
        "jobs.get?type=reports&id=[\"bob\",0]"
      ])
      const { cursor, items } = JSON.parse(yield* read(path))
      assert.deepStrictEqual([items.map(({ id }: any) => id.json), cursor], [[["zoe", 0]], undefined])
    })
  )

  test(
    "a process does not list the running job of a denied server",
    Effect.gen(function*() {
      yield* Tenant.transact(addReport("bob", 0))
      yield* Layer.build(Reports.layerWorker(() => Effect.never, { shutdownGrace: 0 }))
      yield* until(Admin.processes.list(), ({ items }) => items[0]?.leases.length === 1)
      yield* assertHidden(isBob, "bob", ["processes.list"])
    })
  )

  test(
    "the running jobs of a denied server do not use up the leases of a process",
    Effect.gen(function*() {
      yield* Tenant.transact(Effect.forEach(Array.from({ length: 1_000 }), (_, n) => addReport("bob", n)))
      yield* Layer.build(Reports.layerWorker(() => Effect.never, { concurrency: 1_001, shutdownGrace: 0 }))
      const untilRunning = (count: number) =>
        until(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]!.counts.running === count)
      yield* untilRunning(1_000)
      yield* Effect.andThen(Tenant.transact(addReport("zoe", 0)), untilRunning(1_001))
      const [{ isTruncated, leases }] = JSON.parse(yield* (yield* viewer(isBob))("processes.list")).items
      assert.deepStrictEqual([leases.map(({ id }: any) => id.json), isTruncated], [[["zoe", 0]], false])
    })
  )

  test(
    "denied parents do not use up the parents of an execution",
    Effect.gen(function*() {
      const start = (workflow: string, n: number) => {
        const definition = Workflow.make(workflow, { payload: { n: Schema.Int }, idempotencyKey: () => String(n) })
        return Effect.map(
          Tenant.transact(DgenWorkflow.startTx(definition, { n })),
          ({ executionId: id }) => ({ workflow, id })
        )
      }
      const child = yield* start("Child", 0)
      for (let n = 0; n <= 100; n++) {
        const parent = yield* start(n < 100 ? "Denied" : "Visible", n)
        yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => linkChild(tx, parent, child, {})))
      }
      const read = yield* viewer(({ workflow }) => workflow?.name === "Denied")
      const { parents } = JSON.parse(yield* read(`workflows.get?workflow=Child&id=${child.id}`))
      assert.deepStrictEqual(parents.map(({ workflow }: ExecutionRow) => workflow), ["Visible"])
    })
  )

  test(
    "the durable actions of a denied server are not listed, as actions or as jobs",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedBlockedAction)
      yield* assertHidden(({ tuid }) => tuid?.[0] === "blocked", "blocked", [
        "durableActions.list?definition=Order",
        "jobs.list?type=[\"effect-dgen/durable\",\"Order\",\"Email\"]"
      ])
      yield* assertHidden(({ definition }) => definition === "Order", "Order", ["jobs.types", "processes.list"])
    })
  )

  test(
    "the error of a job does not name or quote a denied parent",
    Effect.gen(function*() {
      yield* seedJobs("private")
      yield* Tenant.transact(Reports.add("child", 0, { dependsOn: [{ job: Letters, id: "dies" }] }))
      const isDenied = ({ job }: Dashboard.Access) => job?.id === "dies"
      const read = yield* assertHidden(isDenied, "private", ["jobs.list?type=reports", "problems"])
      assert.match(yield* read("jobs.get?type=reports&id=child"), /"a parent job did not finish"/)
    })
  )

  for (const id of [new Tuple.Uuid(new Uint8Array(16)), new Tuple.Float(0.5), 1e21, "letter of type A"]) {
    test(
      `the error of a job does not quote a denied parent whose id is ${id}`,
      Effect.gen(function*() {
        const Parents = Jobs.make("parents", { data: Schema.Int, maxAttempts: 1 })
        yield* Tenant.transact(Parents.add(id, 0))
        yield* Tenant.transact(Reports.add("child", 0, { dependsOn: [{ job: Parents, id }] }))
        yield* Layer.build(Parents.layerWorker(() => Effect.fail("private")))
        yield* until(Tenant.transact(Reports.counts), ({ dead }) => dead === 1)
        const read = yield* viewer(({ job }) => Tuple.equalsBytes(Tuple.pack([job?.id ?? null]), Tuple.pack([id])))
        const text = yield* read("jobs.get?type=reports&id=child")
        assert.notInclude(text, "private")
        assert.include(text, "a parent job did not finish")
        if (typeof id !== "string") return
        const readPermitted = yield* viewer(({ job }) => job?.id === "another")
        assert.include(yield* readPermitted("jobs.get?type=reports&id=child"), "private")
      })
    )
  }

  test(
    "denied job types and schedules are not listed, and a page of schedules continues in the next type",
    Effect.gen(function*() {
      const cron = "0 3 1 1 *"
      for (const name of ["first", "hidden", "last"]) {
        yield* Layer.build(Letters.layerCron(name, { cron, data: () => ({ text: "" }) }))
      }
      yield* Layer.build(Reports.layerCron("yearly", { cron, data: () => 0 }))
      const readAll = yield* viewer(() => false)
      yield* until(readAll("schedules.list"), (text) => JSON.parse(text).items.length === 4)
      yield* assertHidden(({ job }) => job?.type === "letters", "letters", ["jobs.types", "schedules.list"])
      const read = yield* viewer(({ schedule }) => schedule === "hidden")
      const names: Array<string> = []
      for (let query: string | undefined = ""; query !== undefined;) {
        const { cursor, items }: Admin.Page<ScheduleRow> = JSON.parse(
          yield* read(`schedules.list?limit=1${query}`)
        )
        names.push(items[0]!.name)
        query = cursor && `&cursor=${cursor}`
      }
      assert.deepStrictEqual(names, ["first", "last", "yearly"])
    })
  )

  test(
    "an execution does not name a denied server that started it, and no list or search shows a denied key",
    Effect.gen(function*() {
      const { failed } = yield* seedPayments
      const started = "workflows.startedBy?definition=Till&tuid=till-7"
      const read = yield* assertHidden(({ tuid }) => tuid !== undefined, "till-7", [
        `workflows.get?workflow=Payment&id=${failed}`
      ])
      assert.notInclude(yield* read(started), failed)
      yield* assertHidden(({ workflow }) => workflow?.id === failed, "order-1043", [
        started,
        "workflows.list",
        "tenants.search?text=order"
      ])
    })
  )

  test(
    "the concurrency keys of a denied workflow are not listed, also not through its job type",
    Effect.gen(function*() {
      yield* seedPayments
      yield* Tenant.transact(Admin.workflows.setLimits("Payment", { concurrencyKey: "acme", maxRunning: 4_711 }))
      const type = "type=[\"effect-dgen/workflow\",\"Payment\"]"
      const isDenied = ({ workflow }: Dashboard.Access) => workflow?.name === "Payment"
      yield* assertHidden(isDenied, "acme", ["workflows.keys?workflow=Payment", `jobs.keys?${type}`])
      yield* assertHidden(isDenied, "4,711", [`jobs.getLimits?${type}&concurrencyKey=acme`])
    })
  )

  test(
    "a denied execution is not named by a list, its parent or its job",
    Effect.gen(function*() {
      const { childId, id } = yield* seedOrder
      const [parent, type] = [`workflow=Order&id=${id}`, "type=[\"effect-dgen/workflow\",\"Shipment\"]"]
      yield* assertHidden(({ workflow }) => workflow?.id === childId, childId, [
        "workflows.list",
        `workflows.get?${parent}`,
        `workflows.steps?${parent}`,
        `jobs.list?${type}`
      ])
      yield* assertHidden(({ workflow }) => workflow?.name === "Shipment", "Shipment", [
        "workflows.types",
        "overview"
      ])
    })
  )
})

describe("dashboard errors that are about a denied object", () => {
  test(
    "the job of a denied server is not named or quoted by a problem or its child",
    Effect.gen(function*() {
      const Filings = Jobs.make("filings", { data: Schema.Int, maxAttempts: 1 })
      yield* Tenant.transact(Filings.add("bob-1", 0, { onEnd: Inbox.continuation("Ended", { tuid: ["bob"] }) }))
      yield* Tenant.transact(Reports.add("child", 0, { dependsOn: [{ job: Filings, id: "bob-1" }] }))
      const job = yield* Effect.flatMap(Filings.accept(), Effect.fromOption)
      yield* Tenant.transact(Filings.fail(job, new Error("divorce")))
      const paths = ["problems", "tenants.problems", "jobs.list?type=reports"]
      yield* assertHidden(isBob, "divorce", paths)
      yield* assertHidden(isBob, "bob-1", paths)
    })
  )

  test(
    "the denied job of a durable action is not named or quoted by its server",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedBlockedAction)
      const { id } = (yield* Tenant.transact(Admin.durableActions.list("Order"))).items.find(({ job }) => job)!
      const paths = ["problems", "tenants.problems", "servers.list", "durableActions.list?definition=Order"].concat(
        ["server", "servers.get", "servers.durableActions"].map((path) => `${path}?definition=Order&tuid=["blocked"]`)
      )
      for (const secret of [id, "mail server"]) yield* assertHidden(({ job }) => job?.id === id, secret, paths)
    })
  )

  test(
    "a denied durable action does not use up the page of its server, whose cursor is encrypted",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedBlockedAction)
      const order = yield* Order.client({ tuid: ["blocked"] })
      for (let n = 0; n < 13; n++) yield* order.cast("Confirm")
      yield* until(orderDetail("blocked"), ({ queueLength }) => queueLength === 0)
      const read = yield* viewer(({ job }) => job !== undefined)
      const page = (cursor = "") => Effect.map(read(`${orderRoute("blocked")}&actions=${cursor}`), JSON.parse)
      const first = yield* page()
      const next = yield* page(first.actions.cursor)
      assert.deepStrictEqual([first.actions.items.length, next.actions.items.length, next.actions.cursor], [
        25,
        2,
        undefined
      ])
      const plain = yield* Tenant.transact(Admin.servers.durableActions("Order", ["blocked"], { limit: 25 }))
      assert.include((yield* page(plain.cursor)).message, "The cursor is invalid")
    })
  )

  test(
    "a projection does not name the denied server whose event it cannot decode",
    Effect.gen(function*() {
      const options = { hosted: true, state: Schema.Int, messages: { Touch: DgenServer.cast() } } as const
      class Texts extends DgenServer.Service<Texts>()("Diary entry", { ...options, events: Schema.String }) {}
      class Numbers extends DgenServer.Service<Numbers>()("Diary entry", { ...options, events: Schema.Int }) {}
      yield* Effect.flatMap(Texts.client({ tuid: ["bob", "]: "] }), (diary) => diary.emit("text"))
      yield* Layer.build(Numbers.layerProjection("sum", () => Effect.void))
      yield* until(
        Tenant.transact(Admin.projections.get("Diary entry", "sum")),
        ({ lastError }) => lastError !== undefined
      )
      yield* assertHidden((access) => access.definition === "Diary entry" && isBob(access), "bob", [
        "problems",
        "projections.list",
        "projections.get?definition=Diary entry&name=sum"
      ])
    })
  )

  test(
    "a projection does not show the denied server of its failing event, or an error that quotes the event",
    Effect.gen(function*() {
      const options = { hosted: true, state: Schema.Int, messages: {}, events: Schema.String } as const
      class Diary extends DgenServer.Service<Diary>()("Diary", options) {}
      yield* Effect.flatMap(Diary.client({ tuid: ["bob"] }), (diary) => diary.emit("the text of bob"))
      yield* Layer.build(Diary.layerProjection("sum", ([first]) => Effect.fail(first!.event)))
      yield* until(Tenant.transact(Admin.projections.get("Diary", "sum")), ({ lastError }) => lastError !== undefined)
      yield* assertHidden((access) => access.definition === "Diary" && isBob(access), "bob", [
        "problems",
        "projections.list",
        "projections.get?definition=Diary&name=sum"
      ])
    })
  )

  test(
    "the result of an execution does not name its denied child",
    Effect.gen(function*() {
      const { childId, id } = yield* seedOrder
      yield* Tenant.transact(Admin.workflows.remove("Shipment", childId, { force: true }))
      yield* untilStatus("Order", id, "failed")
      yield* assertHidden(({ workflow }) => workflow?.id === childId, childId, [
        `workflows.get?workflow=Order&id=${id}`
      ])
    })
  )

  test(
    "denied executions do not fill the limit of problems",
    Effect.gen(function*() {
      const Stops = Workflow.make("Stops", {
        payload: { n: Schema.Int },
        error: Schema.String,
        idempotencyKey: ({ n }) => `${n}`
      })
        .annotate(Workflow.SuspendOnFailure, true)
      yield* Layer.build(Layer.provide(Stops.toLayer(() => Effect.fail("no")), DgenWorkflow.layer()))
      const ids = yield* Effect.forEach(
        [0, 1, 2, 3],
        (n) =>
          Effect.tap(
            Tenant.transact(DgenWorkflow.startTx(Stops, { n })),
            ({ executionId: id }) => untilStatus("Stops", id, "stopped")
          )
      )
      for (const { executionId: id } of ids) {
        const read = yield* viewer(({ workflow }) => workflow?.id !== undefined && workflow.id !== id)
        assert.include(yield* read("tenants.problems?limit=1"), id)
      }
    })
  )
})
