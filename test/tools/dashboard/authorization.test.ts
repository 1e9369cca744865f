/** Tests the input that `authorize` receives, and that a denied request reveals and changes nothing. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Layer, Logger, Result, Schema } from "effect"
import { Admin, type Dashboard, MemoryBackend, Tenant } from "effect-dgen"
import { setImmediate } from "node:timers/promises"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { QUERIES } from "../../../src/internal/tools/dashboard/endpoints.ts"
import { cast, mountDashboard, MUTATION_HEADERS, seedJobs, test, tuidParam } from "./support.ts"

const LETTERS = "type=%22letters%22"
const CART = `definition=Cart&tuid=${tuidParam("cart", 1)}`

/** Rules that no compiler has checked. Each would admit every request if a missing field were just `undefined`. */
const RULES_BY_OBJECT: Record<string, (access: any) => boolean | Promise<boolean>> = {
  ...Object.fromEntries(
    "definition tuid tag deadLetter message projection index job schedule workflow type id name input".split(" ").map(
      (field) => [`reads ${field}`, (access: any) => access[field] !== "secret"]
    )
  ),
  "destructures a field with a default": ({ tuid = [] }) => tuid[0] !== "cart",
  "uses optional chaining": (access) => access?.job?.type !== "letters",
  "catches the error of its read": (access) => Result.getOrElse(Result.try(() => !access.tuid), () => true),
  "reads a field in a later task": (access) => setImmediate().then(() => !access.tuid).catch(() => true),
  "spreads its input": (access) => ({ ...access }).definition !== "Cart",
  "collects the other fields": ({ operation, ...rest }) => operation === undefined || rest.definition !== "Cart",
  "tests for a field with in": (access) => !("tuid" in access),
  "tests for an own field": (access) => !Object.hasOwn(access, "tuid")
}

describe("dashboard authorization", () => {
  for (const [title, rule] of Object.entries(RULES_BY_OBJECT)) {
    const logged: Array<string> = []
    test(
      `a rule by object that ${title} denies reads and writes, and the log says what to do`,
      Effect.gen(function*() {
        yield* cast("Add", "private", ["cart", 1])
        const fetchApp = yield* mountDashboard({ authorize: (access) => Effect.promise(async () => rule(access)) })
        const body = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
        const read = yield* fetchApp(`/dgen/api/server?${CART}`)
        const write = yield* fetchApp("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body })
        assert.deepStrictEqual([read.status, write.status], [401, 401])
        assert.include(logged.join(), "admit only operators")
      }).pipe(Effect.provide(Logger.layer([Logger.map(Logger.formatSimple, (line) => logged.push(line))])))
    )
  }

  test(
    "one call of authorize admits a read for all objects of the tenant, and for none of another",
    Effect.gen(function*() {
      yield* Effect.andThen(cast("Add", "private", ["cart", 1]), seedJobs())
      yield* Effect.provide(Effect.andThen(cast("Add", "", ["cart", 2]), seedJobs()), Tenant.layer(["shop", "other"]))
      const requests = [["jobs.list", LETTERS, 3], ["servers.list", "", 1], ["tenants.search", "text=cart", 1]] as const
      const fetchApp = yield* mountDashboard({ authorize: ({ isWrite }) => Effect.succeed(!isWrite) })
      for (const [path, params, count] of requests) {
        const response = yield* fetchApp(`/dgen/api/${path}?${params}`)
        const { items }: any = yield* Effect.promise(() => response.json())
        assert.lengthOf(items, count)
      }
    })
  )

  test(
    "authorize cannot tell one read from another, and is asked once for each",
    Effect.gen(function*() {
      yield* Effect.andThen(cast("Add", "private", ["cart", 1]), seedJobs())
      const seen: Array<unknown> = []
      const fetchApp = yield* mountDashboard({
        authorize: ({ isWrite, operation }) => Effect.succeed(seen.push([isWrite, operation]) > 0)
      })
      const reads = ["about", "overview", "problems", `server?${CART}`, `servers.get?${CART}`, `jobs.types`]
      for (const path of ["", "app.js", ...reads.map((read) => `api/${read}`)]) {
        assert.strictEqual((yield* fetchApp(`/dgen/${path}`)).status, 200, path)
        assert.deepStrictEqual(seen.splice(0), [[false, undefined]], path)
      }
    })
  )

  const permissionsOf = Effect.fnUntraced(function*(options: Dashboard.Options<unknown, never>) {
    const fetchApp = yield* mountDashboard(options)
    const response = yield* fetchApp("/dgen/api/permissions", { method: "POST", headers: MUTATION_HEADERS, body: {} })
    return response.ok
      ? (yield* Effect.promise(() => response.json()) as Effect.Effect<any>).operations
      : response.status
  })

  test(
    "the permissions are the writes for which authorize returns true, and asking for them leaves no audit record",
    Effect.gen(function*() {
      const identify = () => Effect.succeed("sam")
      const forWrites = (rule: (access: any) => Effect.Effect<any, unknown>) =>
        permissionsOf({ identify, authorize: (access) => access.isWrite ? rule(access) : Effect.succeed(true) })
      assert.deepStrictEqual(yield* forWrites(({ operation }) => Effect.succeed(operation === "jobs.pause")), [
        "jobs.pause"
      ])
      assert.deepStrictEqual(yield* forWrites(() => Effect.succeed("yes")), [])
      assert.deepStrictEqual(yield* forWrites(() => Effect.fail("the sessions are down")), [])
      assert.deepStrictEqual(yield* forWrites(({ definition }) => Effect.succeed(definition !== "Payroll")), [])
      assert.deepStrictEqual(yield* permissionsOf({ authorize: () => Effect.succeed(true), readOnly: true }), [])
      assert.strictEqual(yield* permissionsOf({ authorize: ({ isWrite }) => Effect.succeed(isWrite) }), 401)
      assert.deepStrictEqual((yield* Tenant.transact(Admin.audit.list())).items, [])
    })
  )

  test(
    "a large request body is read only if the requester may read",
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
