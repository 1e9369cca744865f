/** Tests the input that `authorize` receives, and that a denied request reveals and changes nothing. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Layer, Logger, Schema } from "effect"
import { type Dashboard, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { QUERIES } from "../../../src/internal/tools/dashboard/endpoints.ts"
import { cast, mountDashboard, MUTATION_HEADERS, seedJobs, test, tuidParam } from "./support.ts"

const allowLettersOnly = ({ job }: Dashboard.Access) => Effect.succeed(job?.type === "letters")
const LETTERS = "type=%22letters%22"
const CART = `definition=Cart&tuid=${tuidParam("cart", 1)}`

class Payroll extends DgenServer.Service<Payroll>()("Payroll", {
  hosted: true,
  state: Schema.Int,
  messages: { Pay: DgenServer.cast() }
}) {}

const recordingAuthorizer = (allows: (access: Dashboard.Access) => boolean) => {
  const seen: Array<Dashboard.Access> = []
  return { seen, authorize: (access: Dashboard.Access) => Effect.sync(() => seen.push(access) > 0 && allows(access)) }
}

describe("dashboard authorization", () => {
  test(
    "a parameter that an operation does not use is not passed to authorize",
    Effect.gen(function*() {
      yield* Effect.andThen(cast("Add", "private", ["cart", 1]), seedJobs())
      const byJob = yield* mountDashboard({ authorize: allowLettersOnly })
      for (const path of [`server?${CART}&`, "servers?", "overview?", "about?"]) {
        assert.strictEqual((yield* byJob(`/dgen/api/${path}${LETTERS}`)).status, 401, path)
      }
      const kill = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
      for (const body of [kill, { ...kill, type: "\"letters\"" }]) {
        const response = yield* byJob(`/dgen/api/mutate?${LETTERS}`, {
          method: "POST",
          headers: MUTATION_HEADERS,
          body
        })
        assert.strictEqual(response.status, 401)
      }
      assert.strictEqual((yield* byJob(`/dgen/api/jobs.list?type=%22other%22&${LETTERS}`)).status, 401)
      assert.strictEqual((yield* byJob(`/dgen/api/jobs.list?${LETTERS}`)).status, 200)

      const byServer = yield* mountDashboard({ authorize: ({ tuid }) => Effect.succeed(tuid?.[1] === 1) })
      for (const path of ["servers?", "overview?", "schedules.list?", "jobs.types?", `jobs.list?${LETTERS}&`]) {
        assert.strictEqual((yield* byServer(`/dgen/api/${path}${CART}`)).status, 401, path)
      }
      assert.strictEqual((yield* byServer(`/dgen/api/server?${CART}`)).status, 200)
    })
  )

  test(
    "a list filtered by job type or definition does not reveal other job types or definitions",
    Effect.gen(function*() {
      yield* Effect.andThen(cast("Add", "private", ["cart", 1]), seedJobs())
      yield* Tenant.transact(Payroll.castTx("Pay", undefined, { tuid: [1] }))
      yield* Tenant.transact(Jobs.make("payroll", { data: Schema.Int }).add(1, 1))
      const fetchApp = yield* mountDashboard({ authorize: () => Effect.succeed(true) })
      const text = (path: string) =>
        Effect.flatMap(fetchApp(`/dgen/api/${path}`), (response) => Effect.promise(() => response.text()))
      assert.include(yield* text("jobs.types"), "payroll")
      assert.notInclude(yield* text(`jobs.list?${LETTERS}`), "payroll")
      assert.include(yield* text("overview"), "Payroll")
      assert.notInclude(yield* text("servers?definition=Cart"), "Payroll")
    })
  )

  test(
    "authorize receives a normalized tuid, and the tag, dead letter or schedule of a mutation",
    Effect.gen(function*() {
      const { authorize, seen } = recordingAuthorizer(() => false)
      const fetchApp = yield* mountDashboard({ authorize })
      for (const tuid of ["[0.5]", "[double(0.5)]"]) yield* fetchApp(`/dgen/api/server?definition=Cart&tuid=${tuid}`)
      assert.deepStrictEqual(seen.map(({ tuid }) => tuid), [[0.5], [0.5]])
      const server = { definition: "Cart", tuid: "[1]" }
      const changes = [
        [{ operation: "servers.cast", ...server, tag: "Add" }, { tag: "Add" }],
        [{ operation: "deadLetters.remove", ...server, id: "00" }, { deadLetter: "00" }],
        [{ operation: "schedules.run", type: "1", name: "daily" }, { schedule: "daily" }]
      ] as const
      for (const [body, subject] of changes) {
        yield* fetchApp("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body })
        assert.deepInclude(seen.at(-1), subject)
      }
    })
  )

  test(
    "a large request body is read only if the requester is authorized to open the page",
    Effect.gen(function*() {
      const fetchApp = yield* mountDashboard({
        authorize: ({ request }) => Effect.succeed(request.headers["x-user"] === "me")
      })
      const send = Effect.fnUntraced(function*(user: string) {
        let chunks = 0
        const body = new ReadableStream({
          pull: (controller) => (chunks++, controller.enqueue(new Uint8Array(16_384)))
        })
        const { status } = yield* fetchApp("/dgen/api/mutate", {
          method: "POST",
          headers: { ...MUTATION_HEADERS, "x-user": user },
          body
        })
        return { status, chunks }
      })
      const unauthorized = yield* send("anonymous")
      assert.strictEqual(unauthorized.status, 401)
      assert.isBelow(unauthorized.chunks, 10)
      const operator = yield* send("me")
      assert.strictEqual(operator.status, 413)
      assert.isBelow(operator.chunks, 520)
    })
  )

  const texts =
    `|%|%zz|%00|%ed%a0%80|"\\ud800"|["\\ud800"]|null|[]|[1]|"letters"|01|1e999|uuid(00)|float(1e99)|__proto__`
      .split("|").concat("[".repeat(200), `[${"9".repeat(2_000)}]`, "9".repeat(2_000))
  const value = Arbitrary.schema(Schema.Literals(texts))
  const names = [
    "definition",
    "tuid",
    "type",
    "id",
    "state",
    "cursor",
    "prefix",
    "name",
    "tag",
    "queue",
    "text",
    "path",
    "version"
  ]
  const request = {
    method: Arbitrary.schema(Schema.Literals(["GET", "GET", "POST", "POST", "HEAD", "PUT", "OPTIONS"])),
    path: Arbitrary.schema(
      Schema.Literals([...QUERIES.map(({ path }) => path), "about", "mutate", "%zz", "../x"])
    ),
    operation: Arbitrary.schema(
      Schema.Literals(["kill", "cast", "remove", "jobs.pause", "jobs.remove", "schedules.run", ""])
    ),
    fields: Arbitrary.array(Arbitrary.all([Arbitrary.schema(Schema.Literals(names)), value] as const), {
      maxLength: 4
    }),
    header: Arbitrary.schema(
      Schema.Literals(["cookie", "content-type", "content-encoding", "authorization", "accept"])
    ),
    text: value,
    isJson: Arbitrary.schema(Schema.Boolean)
  }
  const failure = Effect.die(new Error("the store was read"))

  it.live.prop(
    "a denied requester gets 401 or 404 for any request, with no detail and no read of the store",
    request,
    ({ fields, header, isJson, method, operation, path, text }) =>
      Effect.gen(function*() {
        let reads = 0
        const tenant = yield* CurrentTenant
        const backend = { ...tenant.backend, begin: Effect.andThen(Effect.sync(() => reads++), failure) }
        const fetchApp = yield* mountDashboard({ authorize: () => Effect.succeed(false) }).pipe(
          Effect.provideService(CurrentTenant, { ...tenant, backend })
        )
        const body = isJson ? { operation, ...Object.fromEntries(fields) } : text
        const response = yield* fetchApp(`/dgen/api/${path}?${fields.map((field) => field.join("=")).join("&")}`, {
          method: path === "mutate" ? "POST" : method,
          headers: { ...MUTATION_HEADERS, [header]: text },
          body: path === "mutate" || method === "POST" ? body : undefined
        })
        assert.oneOf(response.status, [401, 404])
        assert.oneOf(yield* Effect.promise(() => response.text()), [
          "",
          JSON.stringify({ message: "You are not authorized for this operation, or your session has ended." })
        ])
        assert.strictEqual(reads, 0)
      }).pipe(
        Effect.scoped,
        Effect.provide([Layer.provide(Tenant.layer(["shop"]), MemoryBackend.layer), Logger.layer([])])
      ),
    { arbitrary: { runs: 200 } }
  )
})
