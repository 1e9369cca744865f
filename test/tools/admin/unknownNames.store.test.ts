/** Tests `Admin` operations and dashboard requests that name an object that does not exist. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, type Scope, Stream } from "effect"
import { Admin, type Backend, Tenant } from "effect-dgen"
import { until } from "../../server/support.ts"
import { inBatches } from "../../support/inBatches.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { Cart, cartHost, jobType, populate, tenantRows } from "./populated.ts"
import { dashboard } from "./requests.ts"

const { transact } = Tenant

type Operation = Effect.Effect<unknown, { readonly _tag: string; readonly message: string }, Tenant.Tenant>

const serverOperations = (name: string, tuid: ReadonlyArray<string>): ReadonlyArray<Operation> => [
  transact(Admin.servers.get(name, tuid)),
  transact(Admin.servers.queue(name, tuid)),
  transact(Admin.deadLetters.list(name, tuid)),
  transact(Admin.servers.timers(name, tuid)),
  transact(Admin.servers.idempotencyKeys(name, tuid)),
  transact(Admin.deadLetters.requeue(name, tuid, "0")),
  Admin.deadLetters.requeueAll(name, tuid),
  transact(Admin.deadLetters.remove(name, tuid, "0")),
  Admin.deadLetters.removeAll(name, tuid),
  transact(Admin.servers.lock(name, tuid)),
  transact(Admin.servers.unlock(name, tuid)),
  Admin.servers.kill(name, tuid),
  transact(Admin.servers.cancelTimer(name, tuid, "reminder"))
]

const jobOperations = (type: string, id: string): ReadonlyArray<Operation> => [
  transact(Admin.jobs.get(type, id)),
  transact(Admin.jobs.requeue(type, id)),
  transact(Admin.jobs.remove(type, id))
]

const scheduleOperations = (type: string, name: string): ReadonlyArray<Operation> =>
  [Admin.schedules.pause, Admin.schedules.resume, Admin.schedules.reset, Admin.schedules.remove, Admin.schedules.run]
    .map((operation) => transact<unknown, Effect.Error<ReturnType<typeof operation>>>(operation(type, name)))

/** The name that an error must suggest. A similar id or address is that of another customer, so it has none. */
type Closest = string | undefined

const suggestionOf = (message: string): Closest => /The closest existing name is (.*)/.exec(message)?.[1]

const missing = (kind: Admin.NameNotFound["kind"]) => ({ _tag: "NameNotFound", kind })

/** Returns the test cases: the fields of the error, the name that the error must suggest, and the operations to run. */
const unknownNameCases = (
  deadLetterId: string
): ReadonlyArray<readonly [object, Closest, ReadonlyArray<Operation>]> => [
  [missing("job type"), `"llm"`, [
    transact(Admin.jobs.pause("lmm")),
    transact(Admin.jobs.resume("lmm")),
    transact(Admin.jobs.pause("ll")),
    transact(Admin.jobs.pause("LLM")),
    transact(Admin.jobs.list("lmm")),
    transact(Admin.schedules.list("lmm")),
    Stream.runDrain(Admin.jobs.listAll("lmm")),
    Admin.jobs.requeueAll("lmm"),
    Admin.jobs.removeAll("lmm"),
    ...jobOperations("lmm", "prompt-1"),
    ...scheduleOperations("lmm", "nightly")
  ]],
  [missing("job type"), undefined, [transact(Admin.jobs.pause("invoices"))]],
  [missing("definition"), undefined, serverOperations("Warehouse", ["ada"])],
  [{ _tag: "JobNotFound" }, undefined, jobOperations("llm", "promt-1")],
  [missing("schedule"), undefined, scheduleOperations("llm", "nighty")],
  [missing("schedule"), undefined, scheduleOperations("llm", "longer than any key".repeat(1_000))],
  [missing("definition"), `"Cart"`, [
    ...serverOperations("Crat", ["ada"]),
    transact(Admin.servers.cast("Crat", ["ada"], "Add")),
    transact(Admin.servers.list({ definition: "Crat" })),
    Stream.runDrain(Admin.servers.listAll({ definition: "cart" }))
  ]],
  [missing("server"), undefined, [
    ...serverOperations("Cart", ["aad"]),
    transact(Admin.servers.cast("Cart", ["aad"], "Add"))
  ]],
  [missing("server"), undefined, [
    transact(Admin.servers.cast("Counter", ["page-views"], "Add")),
    transact(Admin.servers.cast("Counter", ["page-views"], "Add", undefined, { create: true }))
  ]],
  [{ _tag: "InvalidOption", option: "tag" }, `"Add"`, [
    transact(Admin.servers.cast("Cart", ["new"], "Ad", undefined, { create: true }))
  ]],
  [missing("timer"), undefined, [transact(Admin.servers.cancelTimer("Cart", ["ada"], "remainder"))]],
  [missing("dead letter"), undefined, [
    transact(Admin.deadLetters.requeue("Cart", ["ada"], deadLetterId.slice(1))),
    transact(Admin.deadLetters.remove("Cart", ["ada"], deadLetterId.slice(1)))
  ]]
]

const ada = { definition: "Cart", tuid: `["ada"]` }

/** Dashboard requests with a misspelt name, each paired with the name to suggest. */
const REQUESTS: ReadonlyArray<readonly [request: string | object, closest: Closest]> = [
  [`jobs.list?type="lmm"`, `"llm"`],
  ["servers?definition=Crat", `"Cart"`],
  [`server?definition=Crat&tuid=["ada"]`, `"Cart"`],
  [`server?definition=Cart&tuid=["aad"]`, undefined],
  ...["jobs.pause", "jobs.resume"].map((operation) => [{ operation, type: `"lmm"` }, `"llm"`] as const),
  ...["jobs.requeueAll", "jobs.removeAll"].map((operation) =>
    [{ operation, type: `"lmm"`, state: "dead" }, `"llm"`] as const
  ),
  ...["deadLetters.requeueAll", "deadLetters.removeAll"].map((operation) =>
    [{ ...ada, operation, tuid: `["aad"]` }, undefined] as const
  ),
  ...["servers.unlock", "servers.kill"].map((operation) =>
    [{ ...ada, operation, tuid: `["aad"]` }, undefined] as const
  ),
  [{ ...ada, operation: "servers.cast", tuid: `["aad"]`, tag: "Add" }, undefined],
  [{ ...ada, operation: "servers.cast", definition: "Crat", tag: "Add" }, `"Cart"`],
  [{ operation: "jobs.remove", type: `"llm"`, id: `"promt-1"` }, undefined],
  [{ operation: "schedules.run", type: `"llm"`, name: "nighty" }, undefined]
]

storeSuite((store, backend) => {
  let tenants = 0
  const test = (
    title: string,
    body: (deadLetterId: string) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
  ) =>
    it.live(title, () => {
      const path = ["names", `shop ${++tenants}`]
      return Effect.flatMap(
        populate(path),
        (deadLetterId) => Effect.provide(Effect.scoped(body(deadLetterId)), Tenant.layer(path))
      )
        .pipe(Effect.provide([backend, Logger.layer([])]))
    })

  describe(`${store}: unknown names`, () => {
    test("every Admin operation rejects an unknown name, suggests no id, and changes no row", (deadLetterId) =>
      Effect.gen(function*() {
        const before = yield* tenantRows
        for (const [fields, closest, operations] of unknownNameCases(deadLetterId)) {
          for (const [index, operation] of operations.entries()) {
            const error = yield* Effect.flip(operation)
            assert.deepInclude(error, fields, `${closest} ${index}: ${error.message}`)
            assert.strictEqual(suggestionOf(error.message), closest)
            if (closest === undefined) assert.isEmpty((error as Admin.NameNotFound).suggestions ?? [])
          }
        }
        assert.deepStrictEqual(yield* tenantRows, before)
        // FoundationDB creates parent directories, but the fake client does not.
        yield* Layer.build(Tenant.layer(["names"]))
        const below = yield* Effect.flip(Stream.runDrain(Admin.tenants.listAll({ under: ["names", "shpo 1"] })))
        assert.notInclude(below.message, "shop 1")
      }))

    test("Admin.tenants.exists and Admin.tenants.listAll reject a path that Tenant.layer rejects", () =>
      Effect.gen(function*() {
        for (const path of [["\ud800"], ["names", ""], [1], "names", ["x".repeat(100_000)]] as Array<Array<string>>) {
          for (
            const read of [
              Effect.asVoid(Admin.tenants.exists(path)),
              Stream.runDrain(Admin.tenants.listAll({ under: path }))
            ]
          ) {
            assert.match((yield* Effect.flip(read)).message, /the path must be|a path of \d+ bytes exceeds/)
          }
        }
      }))

    test("Admin.tenants.list pages through nested tenants and returns each path once", () =>
      Effect.gen(function*() {
        const paths = [["a"], ["a", "x"], ["a", "y"], ["b"], ["c"]].map((path) => ["paged", ...path])
        for (const path of [["paged"], ...paths]) yield* Layer.build(Tenant.layer(path))
        for (const limit of [1, 2, 5]) {
          const listed: Array<ReadonlyArray<string>> = []
          let cursor: string | undefined
          do {
            const page: Admin.Page<ReadonlyArray<string>> = yield* Admin.tenants.list({
              under: ["paged"],
              limit,
              cursor
            })
            assert.isAtMost(page.items.length, limit)
            listed.push(...page.items)
            cursor = page.cursor
          } while (cursor !== undefined)
          assert.deepStrictEqual(listed, paths)
        }
        assert.deepInclude(yield* Effect.flip(Admin.tenants.list({ cursor: "15" })), { option: "cursor" })
      }))

    test("the closest name is suggested even among thousands of names", () =>
      Effect.gen(function*() {
        yield* inBatches(Array.from({ length: 1_500 }, (_, n) => `job-${n}-done`), (type) => jobType(type).pause)
        const error = yield* Effect.flip(transact(Admin.jobs.list("job-777-doen")))
        assert.include(error.message, `The closest existing name is "job-777-done"`)
      }))

    test("a cast with create creates a hosted server, and a job type can be paused through its definition before any job exists", () =>
      Effect.gen(function*() {
        yield* transact(jobType("unused").pause)
        yield* transact(Admin.jobs.resume("unused"))
        yield* transact(Admin.servers.cast("Counter", ["page views"], "Add"))
        assert.include((yield* Effect.flip(transact(Admin.servers.cast("Cart", ["new"], "Add")))).message, "--create")
        yield* transact(Admin.servers.cast("Cart", ["new"], "Add", undefined, { create: true }))
        yield* Layer.build(cartHost)
        yield* until((yield* Cart.client({ tuid: ["new"] })).state, (count) => count === 1)
      }))

    test("the dashboard responds to an unknown name with 404 and the closest name, and changes no row", () =>
      Effect.gen(function*() {
        const send = yield* dashboard(() => true)
        const before = yield* tenantRows
        for (const [request, closest] of REQUESTS) {
          const { status, text } = yield* send(request)
          assert.strictEqual(status, 404, JSON.stringify(request))
          assert.strictEqual(suggestionOf(text), closest)
        }
        const misspelt = [
          `jobs.list?type="llm"&state=deadd`,
          { operation: "jobs.removeAll", type: `"llm"`, stat: "dead" },
          { ...ada, operation: "deadLetters.remove", ID: "0" }
        ]
        for (const request of misspelt) assert.strictEqual((yield* send(request)).status, 400, JSON.stringify(request))
        assert.deepStrictEqual(yield* tenantRows, before)
      }))
  })
})
